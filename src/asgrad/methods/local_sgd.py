# mypy: allow-untyped-defs
"""Asynchronous local SGD: slow workers take fewer local steps."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._base.defaults import DefaultInt, HasDefaults, track_defaults
from asgrad.errors import AsgradError, check_integer
from asgrad.kernels import compiled, inlined
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.methods.decisions import MAX_WORK, apply, assign, job_time, take_step
from asgrad.methods.float_state import get_float, set_float
from asgrad.methods.theorems import Theorem, multiple_local_steps

# State layout: H, H_min, and the offset of the fastest worker's record. One record per worker
# follows: H_i, the number of completed jobs, and the mean seconds per gradient over those jobs.
_MAX_STEPS, _MIN_STEPS, _FASTEST, _RECORDS = 0, 1, 2, 3
_JOBS, _TIME, _RECORD_SIZE = 1, 2, 3


@inlined
def _update_mean_time(state, record, seconds):
    """Update and return a worker's mean seconds per gradient, and track the fastest worker.

    `record` is the offset of the worker's statistics in `state`.
    """
    state[record + _JOBS] += 1
    before = get_float(state, record + _TIME)
    mean = (
        seconds
        if state[record + _JOBS] == 1
        else before + (seconds - before) / state[record + _JOBS]
    )
    set_float(state, record + _TIME, mean)
    # If the fastest worker slowed down, any other worker may have become the fastest.
    fastest_slowed = record == state[_FASTEST] and mean > before
    for other in (
        range(_RECORDS, state.size, _RECORD_SIZE)
        if fastest_slowed
        else range(record, record + 1, 1)
    ):
        if get_float(state, other + _TIME) < get_float(state, state[_FASTEST] + _TIME):
            state[_FASTEST] = other
    return mean


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Step with the arrived update; size the worker's next job by its relative speed."""
    record = _RECORDS + _RECORD_SIZE * worker
    mean = _update_mean_time(state, record, job_time(out) / state[record])
    # Times are differences of rounded timestamps. The margin keeps an integer ratio from being
    # truncated to the next lower integer.
    fastest = (1.0 + 1e-9) * get_float(state, state[_FASTEST] + _TIME)
    n_local = state[_MAX_STEPS]
    if mean > 0.0:
        n_local = max(
            state[_MIN_STEPS], min(state[_MAX_STEPS], int(state[_MAX_STEPS] * (fastest / mean)))
        )
    state[record] = n_local
    apply(out, 1.0)
    take_step(out)
    assign(out, worker, n_local)


@track_defaults("n")
@dataclass(frozen=True)
class LocalSGD(CompiledMethod, HasDefaults):
    """Asynchronous local SGD gives slower workers fewer local steps (use with +local-steps).

    Worker i takes H_i = max(H_min, ⌊H t_min/t_i⌋) local steps per job, where t_i is its mean time
    per gradient and t_min is the smallest t_i. All workers start with H. As in `Pure`, a worker
    receives the new model as soon as it delivers.

    The recipe defines the local update, as in `local-sgd:n=50+local-steps:stepsize=0.1`, which
    omits the `n` of `local-steps`. Without that part, all gradients of a job are computed at the
    same model.

    Use it when a message costs more than many gradients. On non-IID data each local model drifts
    toward its worker's optimum, and the drift grows with the number of local steps.

    Examples
    --------
    Two workers need 2 s and 5 s per gradient. Once the speeds are known, the slower one takes
    10 · 2/5 = 4 local steps per job.

    >>> import asgrad as ag
    >>> method = ag.methods.LocalSGD(n=10, least=1)  # or "local-sgd:n=10,least=1"
    >>> recipe = method, "local-steps:stepsize=0.1"
    >>> trace = ag.simulate(recipe, ag.times.Fixed([2, 5]), n_workers=2, steps=5)
    >>> trace.jobs.work[trace.jobs.worker == 1].tolist()
    [10, 4, 4]

    Parameters
    ----------
    n : int >= 1
        Local steps H of the fastest worker; at most 32767.
    least : int >= 1
        Minimum number of local steps, H_min.

    References
    ----------
    Liu et al.: Asynchronous Local-SGD Training for Language Modeling, arXiv 2401.09135 (dynamic
    local updates); its server optimizer is `+delayed-nesterov`. Deviations: a job is timed until
    its arrival, so a worker with slow uploads counts as slow. Times are averaged, so that one
    unusually fast job does not make all other workers appear slow.
    """

    n: int = DefaultInt(50)
    least: int = 5

    name: ClassVar[str] = "local-sgd"
    open_membership: ClassVar[bool] = True
    reference: ClassVar[str] = "Asynchronous local SGD, arXiv 2401.09135"
    unsupported_parts: ClassVar[Mapping[str, str]] = {
        "accumulation": "it sets the number of gradients per job itself; use its parameter n"
    }

    theorems: ClassVar[tuple[Theorem, ...]] = (multiple_local_steps(),)

    def __post_init__(self) -> None:
        check_integer("LocalSGD", "n", self.n, minimum=1, maximum=MAX_WORK)
        check_integer("LocalSGD", "least", self.least, minimum=1)
        if self.least > self.n:
            raise AsgradError(f"LocalSGD: least must be at most n = {self.n}, got {self.least}.")

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return the theorem's constants: most and fewest local steps (H, h) and their stepsize η.

        η is 0 unless the recipe has +local-steps.
        """
        return {"H": self.n, "h": self.least, "η": 0.0}

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state: every worker gets a job of H gradients at x_0."""
        record = np.array([self.n, 0, np.array(np.inf).view(np.int64)])
        state = np.concatenate([[self.n, self.least, _RECORDS], np.tile(record, n_workers)])
        return MethodInit(state, np.arange(n_workers), _rule, 0, sets_work=True, work=self.n)
