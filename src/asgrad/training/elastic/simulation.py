"""Simulation of elastic scheduling in virtual time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise

import numpy as np

from asgrad.errors import AsgradError, DivergedError, check_integer, check_positive, check_type
from asgrad.kernels.timestamps import latest_tied
from asgrad.kernels.vectors import squared_norm
from asgrad.methods.theorems import Constants, Guarantee
from asgrad.problems import Problem
from asgrad.problems.linear.sparsity import reject_lazy_l2
from asgrad.problems.validation import check_problem
from asgrad.theory.gradients import Gradients
from asgrad.times import AnyTimes, Conditions, parse_times
from asgrad.training.elastic.layers import Layers
from asgrad.training.elastic.rules import Rule, parse_rule
from asgrad.training.elastic.statistics import Rounds


@dataclass(frozen=True, eq=False, repr=False)
class ElasticResult(Rounds):
    """Result of an elastic run: the statistics of `Rounds`, the metrics and the final model.

    Attributes
    ----------
    steps : numpy.ndarray
        int64 of shape (n_evaluations,): the steps t at which the model x_t was evaluated.
    times : numpy.ndarray
        float64 of shape (n_evaluations,): seconds until the last layer of each x_t arrived.
    loss, accuracy, gradient_norm : numpy.ndarray
        Metrics of shape (n_evaluations,). ‖∇f‖ is NaN if the problem does not evaluate it.
    model : numpy.ndarray
        float64 of shape (dim,): the final model, with all pending updates applied.
    stepsize, momentum : float
        Hyperparameters of the run.
    """

    steps: np.ndarray
    times: np.ndarray
    loss: np.ndarray
    accuracy: np.ndarray
    gradient_norm: np.ndarray
    model: np.ndarray
    stepsize: float = field(kw_only=True)
    momentum: float = field(default=0.0, kw_only=True)

    def guarantee(self, problem: Problem, constants: Constants | None = None) -> Guarantee:
        """Return the bound on the mean of ‖∇f(x_t)‖², as estimated from the B of this one run.

        Parameters
        ----------
        problem : Problem
            Problem that was trained.
        constants : Constants, optional
            By default `theory.estimate_constants(problem)`.

        Raises
        ------
        AsgradError
            If a required constant is unknown, or the run used momentum.
        """
        from asgrad.methods.theorems.formulas import Delays, make_symbols
        from asgrad.theory import estimate_constants
        from asgrad.theory.assumptions import check_assumptions
        from asgrad.theory.consistency_theorems import DECENTRALIZED_THEOREM

        if self.momentum:
            raise AsgradError(
                f"promise: the bound requires SGD without momentum, got momentum {self.momentum:g}."
            )
        n_steps, n_workers = self.apart.shape
        run = Delays(n_workers, self.behind, n_workers)
        known = {"B": self.consistency.typical, "ω": 1 / n_workers}
        if isinstance(constants, Constants):
            constants = check_assumptions(constants, problem)
        symbols = make_symbols(constants or estimate_constants(problem), n_steps, run)
        bound = DECENTRALIZED_THEOREM.bound(symbols.with_values(known), self.stepsize)
        return replace(bound, n_seeds=1)


def schedule(
    problem: Problem,
    stepsize: float,
    rule: Rule | str = "norm-bounded",
    *,
    layers: Layers | None = None,
    steps: int = 200,
    times: AnyTimes | str = "fixed",
    network: AnyTimes | str = "fixed",
    evaluations: int = 20,
    seed: int = 0,
) -> ElasticResult:
    """Simulate data-parallel training with layer-wise elastic scheduling, in virtual time.

    In each round every worker runs a forward and a backward pass. A layer's gradient is averaged as
    soon as all workers have computed it, last layer first. Meanwhile the next forward pass proceeds
    as the rule allows:

        x_{t+1} = x_t − (γ/n) Σ_i g_i(v_t^i),

    where worker i's view v_t^i is x_t without the updates that had not arrived when a layer was
    used.

    Parameters
    ----------
    problem : Problem
        Problem to train.
    stepsize : float > 0
        Stepsize γ.
    rule : Rule or str
        Scheduling rule, such as `NormBounded(0.5)`, "norm-bounded:beta=0.5" or "variance-bounded".
    layers : Layers, optional
        Partition of the model into layers, and their timings.
    steps : int >= 1
        Number of rounds.
    times : worker times or str
        Factor on the duration of each worker's passes, drawn per job.
    network : worker times or str
        Factor on the duration of exchanges. Layer i takes the role of worker i, and a step that of
        a job.
    evaluations : int >= 1
        Number of evenly spaced evaluations, in addition to that of the initial model.
    seed : int >= 0
        Seed of the stochastic gradients and the random times.

    Returns
    -------
    ElasticResult
        Metrics, waiting times and the final model.

    Raises
    ------
    AsgradError
        If an argument is invalid, or the run diverges.

    Examples
    --------
    >>> import asgrad as ag
    >>> problem = ag.problems.Tridiagonal(8, n_workers=2)
    >>> layers = ag.elastic.Layers(4, forward=1, backward=1, exchange=2)
    >>> synchronous, elastic = (
    ...     ag.elastic.schedule(problem, 0.1, rule, layers=layers, steps=50)
    ...     for rule in ("norm-bounded:beta=1", "variance-bounded")
    ... )
    >>> float(elastic.times[-1]) < float(synchronous.times[-1])
    True
    """
    check_problem("schedule", problem)
    reject_lazy_l2("schedule", problem, "elastic scheduling")
    stepsize = check_positive("schedule", "stepsize", stepsize)
    rule = parse_rule("schedule", rule)
    layers = Layers() if layers is None else layers
    check_type("schedule", "layers", layers, Layers, "ag.elastic.Layers(4)")
    check_integer("schedule", "steps", steps, minimum=1)
    check_integer("schedule", "evaluations", evaluations, minimum=1)
    bounds = layers.bounds(problem)
    n_workers, n_layers = problem.n_workers, bounds.size - 1
    seconds = layers.seconds(np.diff(bounds), np.dtype(problem.dtype).itemsize)
    timeline = _RoundTimeline(
        rule, seconds, _make_time_factor("times", times, n_workers, seed), n_workers, steps
    )
    network_factor = _make_time_factor("network", network, n_layers, seed)
    model = _ModelHistory(Gradients(problem, seed), stepsize, rule, bounds)
    evaluated = np.unique(np.linspace(0, steps, evaluations + 1).astype(np.int64))
    metrics = []
    with np.errstate(all="ignore"):  # divergence raises DivergedError instead
        for t in range(steps + 1):
            if t in evaluated:
                metrics.append(evaluate_model(problem, model.x))
            if t < steps:
                timeline.run_passes(t)
                norms = model.step(t, timeline.versions[t])
                timeline.run_exchanges(t, norms, network_factor)
    loss, accuracy, gradient_norm = np.array(metrics).T
    return ElasticResult(
        rule=rule,
        waited=timeline.waited,
        late=(timeline.versions < np.arange(steps)[:, None, None]).mean(axis=2),
        apart=np.array(model.apart),
        behind=int((np.arange(steps)[:, None, None] - timeline.versions).max()),
        gradient=model.max_gradient_norm,
        deviation=model.deviation,
        rounding=float(np.finfo(np.float64).eps) * model.max_model_norm / stepsize,
        steps=evaluated,
        times=np.concatenate([[0.0], timeline.arrived.max(axis=1)])[evaluated],
        loss=loss,
        accuracy=accuracy,
        gradient_norm=gradient_norm,
        model=model.x,
        stepsize=stepsize,
    )


def evaluate_model(problem: Problem, x: np.ndarray) -> tuple[float, float, float]:
    """Return the loss, accuracy and ‖∇f‖ at x; ‖∇f‖ is NaN if the problem does not evaluate it."""
    square = np.nan
    with suppress(AsgradError):  # the full gradient is optional here
        square = squared_norm(problem.full_gradient(x)) if problem.evaluates_gradient else square
    return problem.loss(x), problem.accuracy(x), float(np.sqrt(square))


class _RoundTimeline:
    """Compute and arrival times of each layer in each step, and the resulting staleness.

    No event queue is needed, because the times of a round follow from those of earlier rounds.
    """

    def __init__(
        self,
        rule: Rule,
        seconds: tuple[np.ndarray, ...],
        time_factor: _TimeFactor,
        n_workers: int,
        steps: int,
    ):
        self.rule, self.time_factor = rule, time_factor
        self.forward, self.backward, self.exchange_seconds = seconds
        n_layers = self.exchange_seconds.size
        self.idle_at = np.zeros(n_workers)  # end of each worker's last backward pass
        self.released_at = np.full(n_workers, -np.inf)  # when the rule lets each worker continue
        self.ready_at = np.zeros(n_layers)  # when the slowest worker has each layer's gradient
        self.arrived = np.empty((steps, n_layers))
        self.waited = np.zeros((steps, n_workers))
        self.versions = np.empty((steps, n_workers, n_layers), np.int64)
        """Number of updates applied to each layer when it was used, by step, worker and layer."""
        self.versions[:] = np.arange(steps)[:, None, None]

    def run_passes(self, t: int) -> None:
        """Simulate the forward and backward passes of all workers in step t."""
        first = max(0, t - self.rule.max_outstanding)  # all earlier steps have arrived
        self.ready_at[:] = 0.0
        for i, now in enumerate(self.idle_at):
            start = max(now, self.arrived[first].max()) if t >= self.rule.max_outstanding else now
            self.waited[t, i] += start - now
            now, factor = start, self.time_factor(i, t, start)
            for layer, duration in enumerate(self.forward):
                arrived = self.arrived[first:t, layer]  # in step order
                start = max(now, min(arrived[-1], self.released_at[i])) if t else now
                self.waited[t, i] += start - now
                if t and start < arrived[-1]:
                    n_arrived = (arrived <= latest_tied(np.array(start))).sum()
                    self.versions[t, i, layer] = first + n_arrived
                now = start + factor * duration
            for layer in reversed(range(self.backward.size)):
                now += factor * self.backward[layer]
                self.ready_at[layer] = max(self.ready_at[layer], now)
            self.idle_at[i] = now

    def run_exchanges(self, t: int, norms: np.ndarray, network_factor: _TimeFactor) -> None:
        """Simulate the all-reduces of step t and compute when each worker may continue."""
        now = self.arrived[t - 1].max() if t else 0.0
        for layer in reversed(range(self.exchange_seconds.size)):
            start = max(now, self.ready_at[layer])
            now = start + network_factor(layer, t, start) * self.exchange_seconds[layer]
            self.arrived[t, layer] = now
        timestamps = [-np.inf, *np.unique(self.arrived[t])]
        for i, worker_norms in enumerate(norms):
            self.released_at[i] = next(
                timestamp
                for timestamp in timestamps
                if self.rule.passes(worker_norms, self.arrived[t] <= timestamp)
            )


class _ModelHistory:
    """The simulated model, its recent versions, and the stale views that workers use."""

    def __init__(self, gradients: Gradients, stepsize: float, rule: Rule, bounds: np.ndarray):
        self.gradients, self.stepsize, self.rule = gradients, stepsize, rule
        self.layers = [slice(*pair) for pair in pairwise(bounds)]
        self.x = np.array(gradients.problem.x0, np.float64)
        self.history = deque([self.x], maxlen=rule.max_outstanding + 1)  # x_t is the last entry
        self.local_gradients = np.zeros((gradients.problem.n_workers, self.x.size))
        self.apart: list[np.ndarray] = []
        self.max_gradient_norm = self.deviation = 0.0
        self.max_model_norm = float(np.linalg.norm(self.x))

    def step(self, t: int, versions: np.ndarray) -> np.ndarray:
        """Take step t with gradients at the workers' stale views; return ‖g_i‖ by worker and layer.

        `versions` holds the number of updates in each layer that each worker used.
        """
        views = np.array([self._make_view(t, i, row) for i, row in enumerate(versions)])
        self.apart.append(np.linalg.norm(views - self.x, axis=1) / self.stepsize)
        self.local_gradients = np.array(
            [self.gradients.sampled(v[:, None], i, t)[:, 0] for i, v in enumerate(views)]
        )
        mean = self.local_gradients.mean(axis=0)
        self.x = self.x - self.stepsize * mean
        if not np.isfinite(self.x).all():
            raise DivergedError(f"schedule: the run diverged at step {t}; use a smaller stepsize.")
        self.history.append(self.x)
        self.max_model_norm = max(self.max_model_norm, float(np.linalg.norm(self.x)))
        self.max_gradient_norm = max(self.max_gradient_norm, float(np.linalg.norm(mean)))
        farthest = np.linalg.norm(self.local_gradients - mean, axis=1).max()
        self.deviation = max(self.deviation, float(farthest))
        norms = [np.linalg.norm(self.local_gradients[:, layer], axis=1) for layer in self.layers]
        return np.stack(norms, axis=1)

    def _make_view(self, t: int, worker: int, versions: np.ndarray) -> np.ndarray:
        """Return the model that a worker uses at step t: each layer after `versions` updates."""
        view = np.empty_like(self.x)
        for layer, n_steps in zip(self.layers, versions, strict=True):
            view[layer] = self.history[n_steps - t - 1][layer]
            if n_steps < t and self.rule.substitutes:
                view[layer] -= self.stepsize * self.local_gradients[worker, layer]
        return view


_TimeFactor = Callable[[int, int, float], float]
"""Function (worker or layer, step, start time) -> factor on the duration."""


def _make_time_factor(name: str, spec: AnyTimes | str, count: int, seed: int) -> _TimeFactor:
    """Return a function that draws duration factors from a worker time model."""
    times = parse_times("schedule", spec)
    if isinstance(times, Conditions):
        raise AsgradError(
            f"schedule: {name} must be worker times without conditions, got {times.label}; "
            "set communication times in Layers instead."
        )
    clock = times.begin(count, seed)

    def time_factor(index: int, step: int, start: float) -> float:
        factor = float(clock.seconds(*clock[:3], index, step, start))
        if not 0 <= factor < np.inf:
            raise AsgradError(
                f"schedule: {name} must be finite and >= 0, because every round needs all "
                f"workers, got {factor:g} from {times.label} at step {step}."
            )
        return factor

    return time_factor
