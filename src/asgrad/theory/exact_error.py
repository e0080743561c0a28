"""The exact expected error of a run on a quadratic with additive gradient noise."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from asgrad._base.specs import label
from asgrad._base.system import check_memory
from asgrad.engine.replay.kernel_parameters import make_run_constants
from asgrad.engine.replay.plan import USED, Plan
from asgrad.engine.replay.preparation import as_list, prepare
from asgrad.errors import AsgradError, check_positive, check_type
from asgrad.methods.parts.optimizers import SGD, HeavyBall, Nesterov
from asgrad.methods.parts.stepsizes.base import compute_factors, get_observer
from asgrad.methods.parts.work.base import has_local_optimizer
from asgrad.methods.recipes import Parts, parse_trace_parts
from asgrad.problems import Problem, Quadratic, Tridiagonal
from asgrad.problems.validation import check_problem
from asgrad.theory import moment_recursion as moments
from asgrad.theory.weights import is_constant
from asgrad.trace import Trace

_CACHED_VALUES = 1 << 17  # coordinates are processed in blocks whose moments fit in the L2 cache
_MIN_BLOCK = 8


@dataclass(frozen=True, eq=False)
class ExpectedError:
    """Expectations over the gradient noise at every model x_0, …, x_T of a run.

    The arrays are float64 of shape (n_steps + 1, n_stepsizes), with infinity after an overflow.

    Attributes
    ----------
    stepsizes : numpy.ndarray
        float64 of shape (n_stepsizes,).
    bias : numpy.ndarray
        ‖E ∇f(x_t)‖², which is the error of the same run without noise.
    variance : numpy.ndarray
        E‖∇f(x_t) − E ∇f(x_t)‖², which is proportional to the variance of the noise.
    loss : numpy.ndarray
        E f(x_t).
    """

    stepsizes: np.ndarray
    bias: np.ndarray
    variance: np.ndarray
    loss: np.ndarray

    @property
    def squared_gradient_norm(self) -> np.ndarray:
        """E‖∇f(x_t)‖², the sum of `bias` and `variance`."""
        with np.errstate(over="ignore"):
            return np.asarray(self.bias + self.variance)


def expected_error(
    trace: Trace, problem: Problem, stepsizes: float | Sequence[float] | np.ndarray
) -> ExpectedError:
    """Compute E‖∇f(x_t)‖² and E f(x_t) along a run on a quadratic, exactly and at any stepsize.

    The expectation is over the gradient noise; the trace is fixed. Each step is then an affine map
    of the stored models and gradients plus independent noise, so their mean and covariance follow a
    recursion. The coordinates separate in the eigenbasis of the Hessian.

    Parameters
    ----------
    trace : Trace
        A run with one model, as on a parameter server. Its recipe may have any stepsize rule and
        schedule, local SGD steps, heavy-ball or Nesterov momentum, and weight decay.
    problem : Quadratic or Tridiagonal
        The problem, with the same number of workers as the trace.
    stepsizes : float or sequence of float
        Stepsizes γ > 0.

    Returns
    -------
    ExpectedError

    Raises
    ------
    AsgradError
        If the computation does not apply: to another problem, a decentralized run, or a recipe with
        an encoder, a correction or another optimizer.

    Notes
    -----
    A gradient takes O(V · dim) time, where V is the number of model versions and gradient table
    entries that a replay stores. Without noise it takes O(dim).

    Examples
    --------
    >>> import asgrad as ag
    >>> problem = ag.problems.Quadratic([1.0], n_workers=1, noise=1.0)
    >>> trace = ag.simulate("sync", "fixed", n_workers=1, steps=100)
    >>> error = ag.theory.expected_error(trace, problem, 0.5)
    >>> round(float(error.squared_gradient_norm[-1, 0]), 6)  # γ σ² / (2 − γ)
    0.333333
    """
    caller = "expected_error"
    check_type(caller, "trace", trace, Trace, "ag.Trace.load(path)")
    check_problem(caller, problem)
    gammas = np.array([check_positive(caller, "stepsize", s) for s in as_list(stepsizes)])
    if not gammas.size:
        raise AsgradError(f"{caller}: at least one stepsize is required.")
    if reason := find_obstacle(trace, problem):
        raise AsgradError(f"{caller}: does not apply, because {reason}; average replays instead.")
    assert isinstance(problem, Quadratic | Tridiagonal)
    recursion = _Recursion(trace, problem)
    sums = np.stack([recursion.run(float(gamma)) for gamma in gammas], axis=-1)
    sums[np.logical_or.accumulate(~np.isfinite(sums), axis=0)] = np.inf
    return ExpectedError(
        gammas, sums[:, moments.BIAS], sums[:, moments.VARIANCE], sums[:, moments.LOSS]
    )


def find_obstacle(trace: Trace, problem: Problem) -> str:
    """Return the reason why `expected_error` does not apply to a run, or "" if it does."""
    base = Quadratic if isinstance(problem, Quadratic) else Tridiagonal
    if not (isinstance(problem, base) and type(problem).kernels is base.kernels):
        return (
            "the problem must be Quadratic or Tridiagonal, whose gradients are linear with "
            f"additive noise, got {type(problem).__name__}"
        )
    if not trace.header.replayable:
        return "the run's threads read partially updated models"
    if trace.header.own_models:
        return "it covers runs with one model, and these workers each have their own"
    parts = parse_trace_parts("expected_error", trace)
    others = [
        parts.work if has_local_optimizer(parts.work) else parts.estimator,
        parts.encoder,
        parts.correction,
        None if type(parts.optimizer) in (SGD, HeavyBall, Nesterov) else parts.optimizer,
        parts.download,
    ]
    if names := " and ".join(f"+{label(part)}" for part in others if part is not None):
        return f"it covers linear steps (SGD, momentum, local steps), and the run used {names}"
    return ""


class _Recursion:
    """The inputs of `propagate_moments` that do not depend on the stepsize."""

    def __init__(self, trace: Trace, problem: Quadratic | Tridiagonal):
        prepared = prepare(trace, problem, 0)
        self.plan = plan = prepared.plan
        self.parts = parse_trace_parts("expected_error", trace)
        self.parts.optimizer.ranges_decayed(problem.dim, problem.shapes)  # validates the option
        self.constants = make_run_constants(
            problem, lambda: trace.summary.tau_c, trace.header.constants
        )
        self.steps = np.repeat(np.arange(trace.n_steps), np.diff(plan.first_row))
        self.schedule = np.ones(trace.n_steps)
        if schedule := self.parts.schedule:
            kernel, values = type(schedule).kernel, schedule.numbers(schedule.parameters())
            progress = enumerate(zip(plan.step_times, plan.n_used, strict=True))
            self.schedule[:] = [kernel(values, step, *position) for step, position in progress]
        self.options = _pack_options(self.parts, problem.noise)
        self.slot = plan.slot + moments.N_SCRATCH
        first_entry = moments.N_SCRATCH + prepared.n_slots
        self.rows, self.weights = self._pack_rows(plan, first_entry, len(problem.vectors) > 1)
        vectors = np.vstack([problem.x0, problem.vectors, problem.vectors.mean(axis=0)])
        self.curvature, rotated = _diagonalize(problem, vectors)
        self.x0, self.offsets = rotated[0], rotated[1:]
        n_variables = first_entry + prepared.n_entries
        self.shape = n_variables, 1 + n_variables * (problem.noise > 0)
        size = self.shape[0] * self.shape[1]
        self.block = min(max(_CACHED_VALUES // size, _MIN_BLOCK), problem.dim)
        if size > _CACHED_VALUES:
            what = f"the covariances of {n_variables} vectors"
            check_memory("expected_error", what, 8 * size * self.block, "use fewer workers")

    def _pack_rows(
        self, plan: Plan, first_entry: int, by_worker: bool
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return the plan's rows as the kernel reads them, and their weights.

        Only the first of a step's rows for a table entry sets its weight and may empty it.
        """
        held = plan.entry >= 0
        follows = held & (np.diff(plan.entry, prepend=-1) == 0)
        follows &= np.diff(self.steps, prepend=-1) == 0
        first = np.maximum.accumulate(np.where(follows, 0, np.arange(held.size)))
        columns = (
            self.slot[plan.read_step],
            np.where(held, plan.entry + first_entry, -1),
            plan.worker * by_worker,
            plan.work * (plan.computes == USED),
            plan.keeps | follows,
        )
        return np.column_stack(columns).astype(np.int64), plan.weight[first]

    def run(self, stepsize: float) -> np.ndarray:
        """Return the sums over all coordinates, of shape (n_steps + 1, N_SUMS)."""
        stepsizes, factors = stepsize * self.schedule, self._compute_factors(stepsize)
        sums = np.zeros((stepsizes.size + 1, moments.N_SUMS))
        for first in range(0, self.x0.size, self.block):
            block = slice(first, first + self.block)
            z = np.zeros((*self.shape, self.x0[block].size))
            z[self.slot[0], 0] = self.x0[block]
            moments.propagate_moments(
                (self.plan.first_row, self.slot, self.rows, self.weights), factors, stepsizes,
                self.options, self.curvature[block], np.ascontiguousarray(self.offsets[:, block]),
                z, np.zeros(len(z)), sums,
            )  # fmt: skip
        return sums

    def _compute_factors(self, stepsize: float) -> np.ndarray:
        """Return the stepsize rule's factor for each row, or 0 if it computes no gradient."""
        rule, used = self.parts.stepsize, self.plan.computes == USED
        factors, delays = used.astype(np.float64), (self.steps - self.plan.read_step)[used]
        if is_constant(rule):
            return factors
        if self.parts.schedule is None:
            factors[used] = compute_factors(rule, self.constants, stepsize, delays)
            return factors
        state, observe = rule.numbers(rule.parameters(self.constants)).copy(), get_observer(rule)
        for row, delay in zip(np.flatnonzero(used), delays, strict=True):
            scheduled = stepsize * self.schedule[self.steps[row]]
            factors[row] = type(rule).kernel(state, scheduled, delay)
            if observe:
                observe(state, scheduled, delay)
        return factors


def _pack_options(parts: Parts, noise: float) -> np.ndarray:
    """Return the `options` of `propagate_moments`."""
    work, optimizer = parts.work, parts.optimizer
    eta = work.local_stepsize if work else 0.0
    return np.array(
        [
            noise**2,
            eta,
            work._result_scale if work else 1.0,
            work.proximal if work else 0.0,
            getattr(optimizer, "momentum", 0.0),
            isinstance(optimizer, Nesterov),
            0.0 if optimizer.decoupled else optimizer.weight_decay,
            optimizer.weight_decay if optimizer.decoupled else 0.0,
        ],
        np.float64,
    )


def _diagonalize(
    problem: Quadratic | Tridiagonal, vectors: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Return the eigenvalues of the Hessian, and the rows of `vectors` in its eigenbasis."""
    if isinstance(problem, Quadratic):
        eigenvalues, basis = np.linalg.eigh(problem.matrix)
        return eigenvalues, vectors @ basis
    from scipy.fft import dst

    angles = np.pi * np.arange(1, problem.dim + 1) / (problem.dim + 1)
    return np.sin(angles / 2) ** 2, dst(vectors, type=1, norm="ortho")
