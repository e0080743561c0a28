# mypy: allow-untyped-defs
"""Rescaled ASGD: each worker's stepsize is proportional to its mean job time."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.kernels import compiled, inlined
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.methods.decisions import apply, assign, job_time, take_step
from asgrad.methods.float_state import get_float, set_float

# State: one record for all jobs, then one per worker, with the number of jobs and their total time.
_JOBS, _SECONDS, _RECORD_SIZE = 0, 1, 2


@inlined
def _add_job(state, record, seconds):
    """Add a job's duration to the statistics at state[record], and return the mean job time."""
    state[record + _JOBS] += 1
    total = get_float(state, record + _SECONDS) + seconds
    set_float(state, record + _SECONDS, total)
    return total / state[record + _JOBS]


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Step with the gradient, weighted by its worker's mean job time over the overall mean."""
    overall = _add_job(state, 0, job_time(out))
    mean = _add_job(state, _RECORD_SIZE * (worker + 1), job_time(out))
    apply(out, mean / overall if overall > 0 else 1.0)
    take_step(out)
    assign(out, worker)


@dataclass(frozen=True)
class Rescaled(CompiledMethod):
    """Rescaled ASGD is asynchronous SGD in which slower workers take larger steps.

    x_{t+1} = x_t − γ (t_i/t̄) g_i, where t_i is the mean job time of worker i and t̄ is the mean
    over all arrived jobs. Workers are scheduled as in `Pure`. Every worker then has the same total
    weight per second, which removes the bias toward fast workers on non-IID data without storing
    gradients. The weights average to about 1, so equally fast workers give `Pure`.

    The slowest workers have both the largest weights and the largest delays, so they limit γ.

    Examples
    --------
    The first three jobs take 2, 2 and 5 s. Their mean is 3 s, so the third has the weight 5/3.

    >>> import asgrad as ag
    >>> method = ag.methods.Rescaled()  # or "rescaled"
    >>> trace = ag.simulate(method, ag.times.Fixed([2, 5]), n_workers=2, steps=3)
    >>> trace.contributions.weight.round(2).tolist()
    [1.0, 1.0, 1.67]

    References
    ----------
    arXiv 2605.13434. Deviations: the rule follows a secondary source. The means are measured during
    the run, from a job's start to its arrival, and the normalization by t̄ is ours.
    """

    name: ClassVar[str] = "rescaled"
    reference: ClassVar[str] = "Rescaled ASGD, arXiv 2605.13434"
    favors_fast_workers: ClassVar[bool] = False

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state: no measurements and one job per worker at x_0."""
        state = np.zeros(_RECORD_SIZE * (n_workers + 1), np.int64)
        return MethodInit(state, np.arange(n_workers), _rule, 0)
