"""Training with the user's own PyTorch loops, which `join` a server that averages their updates.

`server/` runs in `serve` and `launch`, without PyTorch, and `worker/` in the user's process. They
share the protocol in `messages.py`. The callbacks of trainers build on `trainers/`.

1. `serve` starts the Ray actor in `mailbox.py`, and opens the run with the first worker's model.
2. `Worker` counts the user's steps. When `job_timing.py` ends a job, the worker encodes its
   pseudo-gradient and sends it. Under DDP, the other ranks mirror rank 0 (`group_worker.py`).
3. `session.py` turns messages into arrivals, joins and departures, and stores the payloads for
   `verify`. `budget.py` and `stragglers.py` add a factor that workers apply before encoding.
4. The server updates its model in place. `Downloads` sends each worker the compressed
   differences that it lacks, or the whole model.

Unequal data is handled by `data_difference.py`, `own_data.py` and `gradient_correction.py`, the
length of a round by `pacing.py` and `long_rounds.py`, and warnings by `loop_audit.py` and
`shortfalls.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from asgrad._base.lazy import lazy_exports

if TYPE_CHECKING:
    from asgrad.serving.server.launcher import launch
    from asgrad.serving.server.results import ServedRun
    from asgrad.serving.server.serve import serve
    from asgrad.serving.weights import load_weights
    from asgrad.serving.worker.joining import join
    from asgrad.serving.worker.worker import Worker

# Imported lazily: a worker needs no server code, a server needs no PyTorch, and the mailbox actor
# needs neither.
_MODULES = {
    "ServedRun": ".server.results",
    "Worker": ".worker.worker",
    "join": ".worker.joining",
    "launch": ".server.launcher",
    "load_weights": ".weights",
    "serve": ".server.serve",
}

__all__ = ["ServedRun", "Worker", "join", "launch", "load_weights", "serve"]

__getattr__ = lazy_exports(__name__, _MODULES)


def __dir__() -> list[str]:
    """Include the names that are imported on first use."""
    return sorted({*globals(), *__all__})
