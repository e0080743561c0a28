"""Deprecated members that have no direct counterpart, computed from the current ones."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from asgrad._compat.warn import warn_deprecated

_SESSIONS: WeakValueDictionary[int, Any] = WeakValueDictionary()
"""The latest session of each `Ray` object, by its id. The objects are frozen and get pickled."""


class Removed(NamedTuple):
    """A removed member: the advice in its warning, and a function or property that emulates it."""

    replacement: str
    member: Callable[..., Any] | property


def track_sessions(cls: Any) -> None:
    """Make `Ray.open` remember its session, to which the deprecated members of `Ray` forward."""
    open_session = cls.open

    @wraps(open_session)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        session = _SESSIONS[id(self)] = open_session(self, *args, **kwargs)
        session._opened_by = self  # keeps the id from being reused while the entry exists
        return session

    cls.open = wrapper


def _session(workers: Any) -> Any:
    """Return the session of the training run that uses the `Ray` object `workers`."""
    if (session := _SESSIONS.get(id(workers))) is None:
        errors = import_module("asgrad.errors")  # by name, because it imports this package
        raise errors.AsgradError(
            "Ray: leave and join require a run in progress; call them while train is running."
        )
    return session


def _join(self: Any, worker: int) -> None:
    """Emulate `Ray.join`: restart `worker` in the current run."""
    _session(self).join(worker)


def _leave(self: Any, worker: int) -> None:
    """Emulate `Ray.leave`: remove `worker` from the current run."""
    _session(self).leave(worker)


def _pids(self: Any) -> list[int]:
    """Emulate `Ray.pids`: each worker's process ID in the current run; empty without a run."""
    return list(getattr(_SESSIONS.get(id(self)), "pids", ()))


def _typical(self: Any) -> float:
    """Emulate `FromRun.typical`: the median over workers of their median seconds per job."""
    from statistics import median  # slow to import

    return float(median(median(seconds) for seconds in self.measured()))


def _first(values: list[Any], default: Any) -> Any:
    """Return the first of the per-target `values`, or `default` if there are no targets."""
    return values[0] if values else default


def _time_to_target(cell: Any) -> float:
    """Emulate `Cell.time_to_target`: the time to the first target; infinity if not reached."""
    return float(_first(cell.times_to_target, math.inf))


def deprecated_columns(cells: list[Any]) -> dict[str, list[float]]:
    """Return the deprecated columns of results.parquet, which older programs still read."""
    return {"time_to_target": [_time_to_target(cell) for cell in cells]}


REMOVED: dict[str, dict[str, Removed]] = {
    "Cell": {"time_to_target": Removed("times_to_target[0]", property(_time_to_target))},
    "Comparison": {
        "smoothness": Removed("panels[0].smoothness", property(lambda c: c.panels[0].smoothness)),
        "target": Removed(
            "panels[0].targets[0]", property(lambda c: _first(c.panels[0].targets, math.nan))
        ),
    },
    "FromRun": {"typical": Removed("the medians of measured()", _typical)},
    "MethodSummary": {
        "at_edge": Removed("edge", property(lambda summary: bool(summary.edge))),
        "time_to_target": Removed(
            "times_to_target[0][0]",
            property(lambda summary: _first(summary.times_to_target, [math.inf])[0]),
        ),
    },
    "Ray": {
        "join": Removed("session.join in train(on_open=)", _join),
        "leave": Removed("session.leave in train(on_open=)", _leave),
        "pids": Removed("session.pids in train(on_open=)", property(_pids)),
    },
}
"""For each class, its removed members."""


class _Results(dict[Any, Any]):
    """`Comparison.results`, which also finds the first scenario's results by (method, seed)."""

    def _current_key(self, key: Any) -> Any:
        if not (isinstance(key, tuple) and len(key) == 2 and self):
            return key
        warn_deprecated("Comparison.results[method, seed]", "results[scenario, method, seed]")
        return (next(iter(self))[0], *key)

    def __getitem__(self, key: Any) -> Any:
        return super().__getitem__(self._current_key(key))

    def __contains__(self, key: Any) -> bool:
        return super().__contains__(self._current_key(key))

    def get(self, key: Any, default: Any = None) -> Any:
        return super().get(self._current_key(key), default)


def accept_old_result_keys(cls: Any) -> None:
    """Let the `results` of every `Comparison` accept keys without a scenario."""
    init = cls.__init__

    @wraps(init)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        object.__setattr__(self, "results", _Results(self.results))

    cls.__init__ = wrapper
