"""Noticing that a user's problem calls a built-in random `gradient` without a `key`.

Using `rng` instead would change stored runs. Comparisons watch the calls that their fingerprint
makes anyway, because a further call could change the state of the user's problem.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from weakref import WeakValueDictionary

from asgrad._base.notes import with_advice
from asgrad.errors import warn

KEY_HINT = "gradient(x, worker, draw, key=int(rng.integers(2**63)))"
_collected: ContextVar[list[str] | None] = ContextVar("calls without a key", default=None)
_warned: WeakValueDictionary[int, Any] = WeakValueDictionary()


def describe_fixed_noise(name: str) -> str:
    """Return the warning for the built-in class `name`."""
    return with_advice(
        f"{name}.gradient ignores rng and got no key, so all seeds draw the same minibatches or "
        "noise, and intervals are too narrow",
        f"Call {KEY_HINT}, or pass key=0 if that is intended",
    )


def note_missing_key(problem: Any, draw: int, has_rng: bool) -> None:
    """Warn once per `problem` if its gradient is random, and the caller expects it to vary."""
    names = None if draw else _collected.get()  # the caller may take another `draw` from `rng`
    if (names is None and not has_rng) or not _is_random(problem):
        return
    if names is not None:
        names.append(type(problem).__name__)
    if id(problem) not in _warned:
        _warned[id(problem)] = problem
        warn(describe_fixed_noise(type(problem).__name__), stacklevel=3)


def _is_random(problem: Any) -> bool:
    if hasattr(problem, "_largest_shard"):  # a linear model or a compiled network
        return bool(0 < problem.batch < problem._largest_shard)
    return isinstance(noise := getattr(problem, "noise", None), float) and noise > 0


@contextmanager
def collect_missing_keys() -> Iterator[list[str]]:
    """Yield a list that receives the class name for each such call with draw 0 in the block."""
    names: list[str] = []
    token = _collected.set(names)
    try:
        yield names
    finally:
        _collected.reset(token)
