"""Detecting from the workers' updates that their data differ, which starts the gradient correction.

Correcting from the start would cost accuracy on IID data if rounds are long, and CPU time and
memory in every run; see `bench/own_loop/correction.py`.

On IID data, all workers' expected updates point the same way, whatever their speeds, batch sizes
and learning rates. On non-IID data, a worker keeps pulling one way while the others pull back.
Over each window of a worker's steps, let u be the direction of its summed updates, and r that of
all other workers'. With v the direction of u − r in an earlier window, the window's score is
min(⟨u, v⟩, −⟨r, v⟩). The angle between u and r alone would not do: near a minimum, each worker
undoes the others' noise.

The data differ if a worker's latest scores are all positive and have a large mean. The test lasts
as long as the run, so the number of these scores grows, which bounds the chance of a false result.
Small IID shards pass it too once the model has memorized them, because their gradients then differ.

Ten scores would take much of a short run, so three large first scores of a new worker suffice. In
long rounds, where a window is a whole round and the scores are lower, one suffices. These two
thresholds grow if the model has fewer parameters than the sample, because its scores vary more.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

import numpy as np

from asgrad.methods.base import AnyMethod
from asgrad.methods.parts.encoders.encoded_update import EncodedUpdate
from asgrad.serving.server.membership import Membership

_N_COORDINATES = 4096
_WINDOW_STEPS = 10
_GAP_STEPS = 20  # of the worker and of the others, after which momentum has forgotten its noise
_N_SCORES = 10  # with fewer, a model of very few parameters passes by chance
_MIN_MEAN_SCORE = 0.3  # large IID shards give up to 0.2, and Dirichlet(0.3) shards 0.3 or more
_MIN_LONG_SCORE = 0.12  # IID shards of 500 samples give up to 0.11


@dataclass
class _WorkerTest:
    """The current window of one worker, and the results of its earlier ones."""

    total_at_start: np.ndarray
    own: np.ndarray
    is_new: bool
    """Whether the test began with the worker's first update, and not after a resume."""
    n_steps: int = 0
    start: np.ndarray = field(default_factory=lambda: np.zeros(2, int))
    """The steps of this worker and of the others before the window."""
    directions: deque[tuple[np.ndarray, np.ndarray]] = field(default_factory=deque)
    """Those steps at the end of each recent window, and its direction of u − r."""
    n_scores: int = 0
    scores: deque[float] = field(default_factory=lambda: deque(maxlen=64))

    def close_window(self, total: np.ndarray, n_total_steps: int) -> None:
        """Score the window, given the sum of all workers' updates and steps so far."""
        own, others = _normalize(self.own), _normalize(total - self.total_at_start - self.own)
        earlier = None
        while self.directions and min(self.start - self.directions[0][0]) >= _GAP_STEPS:
            _, earlier = self.directions.popleft()
        if earlier is not None:
            self.scores.append(min(own @ earlier, -others @ earlier))
            self.n_scores += 1
        self.start = np.array([self.n_steps, n_total_steps - self.n_steps])
        self.directions.append((self.start, _normalize(own - others)))
        self.total_at_start = total.copy()
        self.own[:] = 0.0

    def shows_difference(self, is_long: bool) -> bool:
        """Return True if the scores show different data; `is_long` describes the latest round."""
        n_first, minimum = (1, _MIN_LONG_SCORE) if is_long else (3, _MIN_MEAN_SCORE)
        if self.is_new and self.n_scores == n_first:
            return min(self.scores) >= minimum * math.sqrt(_N_COORDINATES / self.own.size)
        if self.n_scores < _N_SCORES:
            return False
        n_needed = _N_SCORES + int(2 * math.log2(self.n_scores / _N_SCORES))
        latest = list(self.scores)[-n_needed:]
        return min(latest) > 0 and sum(latest) >= _MIN_MEAN_SCORE * n_needed


class DataDifference:
    """Compares each worker's updates with the others', on a fixed sample of coordinates.

    Parameters
    ----------
    dim : int
        Number of values in an update.
    method : AnyMethod
        The run's method. Nothing is tested unless it favors fast workers.
    members : Membership
        The workers, and their statistics, which a resumed run has restored already.
    """

    def __init__(self, dim: int, method: AnyMethod, members: Membership):
        self._method = method
        self._members = members
        size = min(dim, _N_COORDINATES)
        self._coordinates = np.sort(np.random.default_rng(0).choice(dim, size, replace=False))
        self._total = np.zeros(size)
        self._n_steps = 0
        self._tests: dict[int, _WorkerTest] = {}
        self._alone: int | None = None
        """The worker that has sent every update since its window began, if any."""

    def observe(self, worker: int, delta: np.ndarray | EncodedUpdate, n_steps: int) -> bool:
        """Add a worker's finite update of `n_steps` steps; return True if it shows a difference.

        That sets `data_differ` in the worker's statistics, and ends the test for all workers.
        """
        if not self._method.favors_fast_workers or self._members.data_differ:
            return False
        statistics = self._members.statistics[worker]
        if worker not in self._tests:
            own = np.zeros_like(self._total)
            self._tests[worker] = _WorkerTest(self._total.copy(), own, statistics.n_updates <= 1)
            self._alone = worker
        elif worker != self._alone:
            self._alone = None
        test = self._tests[worker]
        test.n_steps += n_steps
        self._n_steps += n_steps
        sample = delta[self._coordinates].ravel()
        with np.errstate(all="ignore"):  # a diverging run may overflow
            self._total += sample
            test.own += sample
            if test.n_steps - test.start[0] < _WINDOW_STEPS or worker == self._alone:
                return False
            test.close_window(self._total, self._n_steps)
        self._alone = worker
        statistics.data_differ = bool(test.shows_difference(is_long=n_steps > _WINDOW_STEPS))
        return statistics.data_differ


def _normalize(vector: np.ndarray) -> np.ndarray:
    norm = math.sqrt(vector @ vector)
    return vector / norm if 0 < norm < math.inf else np.zeros_like(vector)
