"""The copies of a module that runs with `torch_steps` borrow, and that outlive those runs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from weakref import WeakKeyDictionary

from asgrad.problems.torch.resident_model import ResidentModel

_IDLE: WeakKeyDictionary[object, dict[str, list[ModelPool]]] = WeakKeyDictionary()
"""The unused pools of each module, by dtype. `FlatModule.clear_replicas` drops the key."""


class ModelPool:
    """The copies of the module of `problem` on which one run computes in `dtype`."""

    def __init__(self, problem: Any, dtype: str):
        self.first = ResidentModel(problem, dtype)


@contextmanager
def borrow_models(problem: Any, dtype: str) -> Iterator[ModelPool]:
    """Lend a pool to one run, and check the module after it. An error discards the pool."""
    idle, pool = _IDLE.setdefault(problem._module._local, {}).setdefault(dtype, []), None
    with suppress(IndexError):
        pool = idle.pop()
    pool = pool or ModelPool(problem, dtype)
    try:
        pool.first.problem = problem
        yield pool
        pool.first.end_run()
        pool.first.check_drift(problem)
    except BaseException:
        pool.first.release()
        raise
    idle.append(pool)
