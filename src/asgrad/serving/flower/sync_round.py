"""Making each round of `sync` the weighted mean of FedAvg, whatever the order of the replies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from asgrad.training.workers.base import Job


class SyncRound:
    """The replies that have entered the current round.

    The server averages the updates (n_i / m) Δ_i. That is FedAvg if m is the mean of the round's
    example counts n_i, which is known only after the last reply. Waiting for it would falsify the
    arrival times. A reply that changes m therefore also rescales the sum of the earlier ones.

    Parameters
    ----------
    state, arrays : mapping
        The results of `state` and `state_arrays` in a checkpoint; empty for a new run.
    """

    def __init__(self, state: Mapping[str, Any], arrays: Mapping[str, np.ndarray]):
        self._step: int = state.get("step", -1)
        self._counts: dict[int, float] = dict(state.get("counts", ()))
        self._mean: float = state.get("mean", 0.0)
        self._total = arrays.get("round_total")

    def add(
        self, job: Job, delta: np.ndarray, n_examples: float, mean: float, counts: Sequence[float]
    ) -> np.ndarray:
        """Return the update that the server must get for `job`.

        `delta` has the weight `n_examples` / `mean`. `counts` has each worker's latest example
        count, or NaN.
        """
        if job.read_step != self._step:
            self._step, self._counts, self._total = job.read_step, {}, None
        self._counts[job.worker] = n_examples
        new_mean = mean_count([self._counts.get(worker, n) for worker, n in enumerate(counts)])
        if new_mean and new_mean != mean:
            delta = delta * (mean / new_mean)
        if new_mean and new_mean != self._mean and self._total is not None:
            delta = delta + self._total * (self._mean / new_mean - 1)
        self._mean = new_mean
        if len(self._counts) == len(counts):
            self._total = None
        else:  # a new array, because the server and checkpoints may still use the old ones
            self._total = delta.copy() if self._total is None else self._total + delta
        return delta

    def state(self) -> dict[str, Any]:
        """Return the round's step and example counts for a checkpoint."""
        return {"step": self._step, "counts": list(self._counts.items()), "mean": self._mean}

    def state_arrays(self) -> dict[str, np.ndarray]:
        """Return the sum of an incomplete round for a checkpoint."""
        return {} if self._total is None else {"round_total": self._total}


def mean_count(counts: Sequence[float]) -> float:
    """Return the mean of those example `counts` that are known, as opposed to NaN."""
    known = [n for n in counts if n >= 0]
    return sum(known) / len(known)
