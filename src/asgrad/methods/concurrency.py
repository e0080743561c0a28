"""The limit on jobs in flight of the buffered methods, and their choice of the next worker."""

from __future__ import annotations

from typing import Any

from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.base import MethodInit, check_at_most

SAMPLINGS = ("random", "queue")


def limit_concurrency(method: Any, init: MethodInit, seed: int) -> MethodInit:
    """Apply the `concurrency` and `sampling` of `method` to an `init` with one job per worker."""
    n_workers = init.workers.size
    n_active = method.concurrency or n_workers
    check_at_most(type(method).__name__, "concurrency", n_active, n_workers, "one job per worker")
    if n_active == n_workers:
        return init
    key = None if method.sampling == "queue" else stream_key(seed, Purpose.METHOD)
    return init._replace(workers=init.workers[:n_active], takes_turns=True, sampling_key=key)
