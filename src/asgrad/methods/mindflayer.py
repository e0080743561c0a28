# mypy: allow-untyped-defs
"""MindFlayer SGD: jobs that exceed a time limit are restarted."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._base.defaults import (
    DefaultFloat,
    HasDefaults,
    track_defaults,
)
from asgrad.errors import AsgradError, as_number, check_integer, safe_ndim
from asgrad.kernels import compiled, inlined
from asgrad.kernels.timestamps import is_later
from asgrad.methods.ages import assigned_at, new_ages
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.methods.decisions import (
    assign,
    clear,
    hold,
    moment,
    restart,
    set_alarm,
    take_step,
    weigh,
)
from asgrad.methods.float_state import get_float
from asgrad.methods.theorems import Theorem, varying_weights
from asgrad.methods.theorems.formulas import AnyRun
from asgrad.trace import Trace

# State layout: B, n, trials since the last step, and whether the p_i were given. Five per-worker
# arrays follow: t_i, p_i, trials since the last step, total trials and total gradients. The job
# ages come last.
_TRIALS, _N, _COUNT, _GIVEN, _PER_WORKER = 0, 1, 2, 3, 4


@inlined
def _compute_weight(state):
    """Return the weight of each gradient in a step: 1 over the expected number of gradients.

    That number is Σ p_i B_i, for B_i trials by worker i that each finish in time with probability
    p_i. The result is 0 if the sum is 0.
    """
    n = state[_N]
    expected = 0.0
    for i in range(n):
        probability = get_float(state, _PER_WORKER + n + i)
        n_trials = state[_PER_WORKER + 3 * n + i]
        if state[_GIVEN] == 0 and n_trials > 0:
            probability = state[_PER_WORKER + 4 * n + i] / n_trials
        expected += probability * state[_PER_WORKER + 2 * n + i]
    return 1.0 / expected if expected > 0.0 else 0.0


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Count a job that finished or timed out; after B such trials, step and restart all workers."""
    n = state[_N]
    finished = worker >= 0
    trial_worker = worker if finished else -1 - worker
    # The timer may belong to an older trial, such as one that was lost and replaced.
    if not finished:
        due = assigned_at(state[_PER_WORKER + 5 * n :], trial_worker) + get_float(
            state, _PER_WORKER + trial_worker
        )
        if is_later(due, moment(out)):
            set_alarm(out, trial_worker, due - moment(out))
            return
    if finished:
        hold(out, 0)
        state[_PER_WORKER + 4 * n + trial_worker] += 1
    state[_PER_WORKER + 3 * n + trial_worker] += 1
    state[_PER_WORKER + 2 * n + trial_worker] += 1
    state[_COUNT] += 1
    if state[_COUNT] < state[_TRIALS]:
        if finished:
            assign(out, trial_worker)
        else:
            restart(out, trial_worker)
        set_alarm(out, trial_worker, get_float(state, _PER_WORKER + trial_worker))
        return
    weigh(out, 0, _compute_weight(state))
    take_step(out)
    clear(out, 0)
    state[_COUNT] = 0
    for i in range(n):
        state[_PER_WORKER + 2 * n + i] = 0
        restart(out, i)
        set_alarm(out, i, get_float(state, _PER_WORKER + i))


@track_defaults("allotted")
@dataclass(frozen=True)
class MindFlayer(CompiledMethod, HasDefaults):
    """MindFlayer SGD collects a batch at one model and restarts jobs that exceed a time limit.

    All workers compute at x_k. A trial of worker i ends when its gradient arrives or after t_i
    seconds, and the worker then starts another. A gradient that arrives exactly at the limit
    counts. After B trials in total, B_i of them by worker i, x_{k+1} = x_k − γ Σ g / Σ_i p_i B_i,
    where p_i is the probability that a trial of worker i finishes in time. All workers then restart
    at x_{k+1}, so every applied gradient has delay 0.

    Use it for heavy-tailed job times and for workers that hang. With t_i = ∞ it equals
    `Rennala(stop_stale=True)`. It assumes IID data, because fast workers contribute more often.

    Examples
    --------
    The fast worker's trials succeed at 2 s and 4 s, and the slow worker's is stopped at 3 s. These
    three trials complete a step.

    >>> import asgrad as ag
    >>> method = ag.methods.MindFlayer(allotted=3, trials=3)  # or "mindflayer:allotted=3,trials=3"
    >>> trace = ag.simulate(method, ag.times.Fixed([2, 50]), n_workers=2, steps=3)
    >>> trace.step_times.tolist()
    [4.0, 8.0, 12.0]

    Parameters
    ----------
    allotted : float > 0, or a sequence with one value per worker
        Time limit t_i of a trial, in seconds.
    trials : int >= 1, optional
        Trials per step, B. Defaults to the number of workers.
    success : float in (0, 1], or a sequence with one value per worker, optional
        Success probability p_i. Defaults to the observed success rate, which makes a step nearly
        unbiased. The true p_i give longer steps on average, because successful trials end sooner
        and are overrepresented among the first B.

    References
    ----------
    Maranjyan, Shaikh Omar, Richtárik: MindFlayer, arXiv 2410.04285. Deviations: p_i may be
    estimated.
    """

    allotted: float | Sequence[float] = DefaultFloat(math.inf)
    trials: int | None = None
    success: float | Sequence[float] | None = None

    name: ClassVar[str] = "mindflayer"
    reference: ClassVar[str] = "MindFlayer SGD, arXiv 2410.04285"
    theorems: ClassVar[tuple[Theorem, ...]] = (varying_weights(),)
    asks_for_trace: ClassVar[bool] = True

    def __post_init__(self) -> None:
        for name in ("allotted", "success"):
            value = getattr(self, name)
            if value is not None and safe_ndim(value) == 1 and not isinstance(value, str):
                object.__setattr__(
                    self, name, tuple(as_number("MindFlayer", name, v) for v in value)
                )
        _check_per_worker_values("allotted", self.allotted, None, math.inf)
        if self.success is not None:
            _check_per_worker_values("success", self.success, None, 1.0)
        if self.trials is not None:
            check_integer("MindFlayer", "trials", self.trials, minimum=1)

    def defaults(self, n_workers: int) -> str:
        """Describe the default of `trials` for display; empty if the user set it."""
        return f"trials = B = {n_workers} (the number of workers)" if self.trials is None else ""

    def run_symbols(self, run: AnyRun) -> dict[str, float]:
        """Return the mean and largest total gradient weight per step, and the typical weight.

        The convergence theorem needs them as s, s_max and w. They depend on the job times of `run`.
        """
        if not isinstance(run, Trace):
            raise AsgradError(
                "MindFlayer: the theorem needs a Trace to determine the gradient weights, "
                f"got a {type(run).__name__}; pass the trace."
            )
        rows = run.contributions
        if not rows.job.size:
            raise AsgradError(
                "MindFlayer: the theorem needs at least one gradient that finished in time, got "
                "none; increase allotted."
            )
        sums = np.bincount(rows.first_step, rows.weight, run.n_steps)
        typical = np.square(rows.weight).sum() / rows.weight.sum()
        return {"s": sums.mean(), "s_max": sums.max(), "w": typical}

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state: every worker gets a job at x_0 and a timer."""
        n = n_workers
        allotted = _check_per_worker_values("allotted", self.allotted, n, math.inf)
        given = self.success is not None
        probabilities = np.ones(n)
        if self.success is not None:
            probabilities = _check_per_worker_values("success", self.success, n, 1.0)
        state = np.concatenate([np.zeros(_PER_WORKER + 5 * n, np.int64), new_ages(n)])
        state[_TRIALS], state[_N], state[_GIVEN] = self.trials or n, n, given
        state[_PER_WORKER : _PER_WORKER + n] = allotted.view(np.int64)
        state[_PER_WORKER + n : _PER_WORKER + 2 * n] = probabilities.view(np.int64)
        return MethodInit(state, np.arange(n), _rule, 1, alarms=allotted, keeps_ages=True)


def _check_per_worker_values(
    name: str, value: float | Sequence[float], n_workers: int | None, maximum: float
) -> np.ndarray:
    """Validate values in (0, maximum] and broadcast them to `n_workers`, if that is given."""
    values = value if isinstance(value, tuple) else [as_number("MindFlayer", name, value)]
    if not values:
        raise AsgradError(
            f"MindFlayer: {name} must be a number or one number per worker, got an empty sequence."
        )
    for number in values:
        if not 0 < number <= maximum:
            rule = "> 0" if maximum == math.inf else f"in (0, {maximum:g}]"
            raise AsgradError(f"MindFlayer: {name} must be {rule}, got {number:g}.")
    if n_workers is None:
        return np.array(values, float)
    if isinstance(value, tuple) and len(value) != n_workers:
        raise AsgradError(
            f"MindFlayer: {name} must have one value for each of the {n_workers} workers, got "
            f"{len(value)}."
        )
    return np.broadcast_to(np.array(values, float), n_workers).copy()
