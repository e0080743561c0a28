"""The sessions to which the deprecated members of `Ray` forward."""

from __future__ import annotations

from typing import Any
from weakref import WeakValueDictionary

from asgrad.errors import AsgradError

_SESSIONS: WeakValueDictionary[int, Any] = WeakValueDictionary()
"""The latest session of each `Ray` object, by its id. The objects are frozen and get pickled."""


def track_session(workers: object, session: Any) -> None:
    """Remember that the `Ray` object `workers` opened `session`."""
    _SESSIONS[id(workers)] = session
    session._opened_by = workers  # keeps the id from being reused while the entry exists


def _session(workers: Any) -> Any:
    """Return the session of the training run that uses the `Ray` object `workers`."""
    if (session := _SESSIONS.get(id(workers))) is None:
        raise AsgradError(
            "Ray: leave and join require a run in progress; call them while train is running."
        )
    return session


def join(self: Any, worker: int) -> None:
    """Emulate `Ray.join`: restart `worker` in the current run."""
    _session(self).join(worker)


def leave(self: Any, worker: int) -> None:
    """Emulate `Ray.leave`: remove `worker` from the current run."""
    _session(self).leave(worker)


def pids(self: Any) -> list[int]:
    """Emulate `Ray.pids`: each worker's process ID in the current run; empty without a run."""
    return list(getattr(_SESSIONS.get(id(self)), "pids", ()))
