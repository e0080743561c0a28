"""Data-parallel rounds in virtual time, in which layers may come late."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import numpy as np

from asgrad.elastic.layers import Layers
from asgrad.elastic.rules import Rule, rule_of
from asgrad.elastic.statistics import Rounds
from asgrad.errors import AsgradError, DivergedError, check_integer, check_type, check_positive
from asgrad.kernels.timestamps import latest_tied
from asgrad.kernels.vectors import squared_norm
from asgrad.problems import Problem
from asgrad.problems.base import check_problem
from asgrad.theorems import Constants, Promise
from asgrad.theory.gradients import Gradients
from asgrad.times import Conditions, parse_times


@dataclass(frozen=True, eq=False, repr=False)
class ElasticResult(Rounds):
    """Rounds in virtual time, and what they trained.

    Attributes
    ----------
    steps : numpy.ndarray
        int64 of shape (n_evaluations,): the evaluated models x_t.
    times : numpy.ndarray
        float64 of shape (n_evaluations,): when the last layer of each had arrived, in seconds.
    loss, accuracy, gradient_norm : numpy.ndarray
        Likewise, the problem's; ‖∇f‖ is NaN where that does not evaluate it.
    model : numpy.ndarray
        float64 of shape (dim,): the last one, with all that was under way.
    stepsize, momentum : float
    """

    steps: np.ndarray
    times: np.ndarray
    loss: np.ndarray
    accuracy: np.ndarray
    gradient_norm: np.ndarray
    model: np.ndarray
    stepsize: float = field(kw_only=True)
    momentum: float = field(default=0.0, kw_only=True)

    def promise(self, problem: Problem, constants: Constants | None = None) -> Promise:
        """Return what B, as it was measured, promises of the mean of ‖∇f(x_t)‖² over the run.

        `constants` are by default `theory.estimate_constants(problem)`.

        Raises
        ------
        AsgradError
            If a constant of the problem is not known, or there was momentum.
        """
        from asgrad.theorems.formulas import Delays, symbols_of
        from asgrad.theory import estimate_constants
        from asgrad.theory.consistency import DECENTRALIZED_THEOREM

        if self.momentum:
            raise AsgradError(f"promise: it is about plain steps, got momentum {self.momentum:g}.")
        n_steps, n_workers = self.apart.shape
        run = Delays(n_workers, self.behind, n_workers)
        known = {"B": self.consistency.typical, "ω": 1 / n_workers}
        symbols = symbols_of(constants or estimate_constants(problem), n_steps, run).and_also(known)
        return DECENTRALIZED_THEOREM.bound(symbols, self.stepsize)


def schedule(
    problem: Problem,
    stepsize: float,
    rule: Rule | str = "norm-bounded",
    *,
    layers: Layers | None = None,
    steps: int = 200,
    times: Any = "fixed",
    network: Any = "fixed",
    evaluations: int = 20,
    seed: int = 0,
) -> ElasticResult:
    """Train in data-parallel rounds in virtual time, layer by layer under an elastic rule.

    All workers compute a gradient, forward and backward. As soon as all have that of a layer it is
    averaged, the last layer first; meanwhile the next forward pass goes on as the rule says:

        x_{t+1} = x_t − (γ/n) Σ_i g_i(v_t^i),

    where worker i's view v_t^i is x_t but for what had not arrived when a layer was used.

    Parameters
    ----------
    problem : Problem
    stepsize : float > 0
    rule : Rule or str
        `NormBounded`, "norm-bounded:beta=0.5", "variance-bounded".
    layers : Layers, optional
        How the model is cut into layers, and what each takes.
    steps : int >= 1
    times : worker times or str
        By what the seconds of each worker's passes are multiplied, job by job.
    network : worker times or str
        By what those of exchanges are multiplied: worker i is layer i, a job is a step.
    evaluations : int >= 1
        How many models are evaluated, evenly spaced, beside the first.
    seed : int >= 0
        Fixes the stochastic gradients and random times.

    Raises
    ------
    AsgradError
        If an argument is refused, or the run diverges.

    Examples
    --------
    >>> import asgrad as ag
    >>> problem = ag.problems.Tridiagonal(8, n_workers=2)
    >>> layers = ag.elastic.Layers(4, forward=1, backward=1, exchange=2)
    >>> waits, goes_on = (
    ...     ag.elastic.schedule(problem, 0.1, rule, layers=layers, steps=50)
    ...     for rule in ("norm-bounded:beta=1", "variance-bounded")
    ... )
    >>> float(goes_on.times[-1]) < float(waits.times[-1])
    True
    """
    check_problem("schedule", problem)
    stepsize = check_positive("schedule", "stepsize", stepsize)
    rule = rule_of("schedule", rule)
    layers = Layers() if layers is None else layers
    check_type("schedule", "layers", layers, Layers, "ag.elastic.Layers(4)")
    check_integer("schedule", "steps", steps, minimum=1)
    check_integer("schedule", "evaluations", evaluations, minimum=1)
    bounds = layers.bounds(problem)
    n_workers, n_layers = problem.n_workers, bounds.size - 1
    seconds = layers.seconds(np.diff(bounds), np.dtype(problem.dtype).itemsize)
    clock = _Clock(rule, seconds, _pace("times", times, n_workers, seed), n_workers, steps)
    slowed = _pace("network", network, n_layers, seed)
    model = _Model(Gradients(problem, seed), stepsize, rule, bounds)
    evaluated = np.unique(np.linspace(0, steps, evaluations + 1).astype(np.int64))
    measured = []
    with np.errstate(all="ignore"):  # a run that diverges is refused
        for t in range(steps + 1):
            if t in evaluated:
                measured.append(metrics_at(problem, model.x))
            if t < steps:
                clock.compute(t)
                norms = model.step(t, clock.used[t])
                clock.exchange(t, norms, slowed)
    loss, accuracy, gradient_norm = np.array(measured).T
    return ElasticResult(
        rule=rule,
        waited=clock.waited,
        late=(clock.used < np.arange(steps)[:, None, None]).mean(axis=2),
        apart=np.array(model.apart),
        behind=int((np.arange(steps)[:, None, None] - clock.used).max()),
        gradient=model.longest,
        deviation=model.deviation,
        rounding=float(np.finfo(np.float64).eps) * model.size / stepsize,
        steps=evaluated,
        times=np.concatenate([[0.0], clock.arrived.max(axis=1)])[evaluated],
        loss=loss,
        accuracy=accuracy,
        gradient_norm=gradient_norm,
        model=model.x,
        stepsize=stepsize,
    )


def metrics_at(problem: Problem, x: np.ndarray) -> tuple[float, float, float]:
    """Return loss, accuracy and ‖∇f‖ of a model, the last if the problem evaluates it."""
    square = np.nan
    with suppress(AsgradError):  # of one that has no ∇f: rounds do without
        square = squared_norm(problem.full_gradient(x)) if problem.evaluates_gradient else square
    return problem.loss(x), problem.accuracy(x), float(np.sqrt(square))


class _Clock:
    """When each layer of each step is computed and arrives, and which steps are in it by then.

    Nothing that a round decides needs what comes after it, so that there are no events: moments
    follow from those of the step before.
    """

    def __init__(
        self, rule: Rule, seconds: tuple[np.ndarray, ...], pace: _Pace, n_workers: int, steps: int
    ):
        self.rule, self.pace = rule, pace
        self.forward, self.backward, self.takes = seconds
        n_layers = self.takes.size
        self.free = np.zeros(n_workers)  # when each worker has ended its last backward pass
        self.passed = np.full(n_workers, -np.inf)  # when it may go on in spite of missing layers
        self.ready = np.zeros(n_layers)  # when the last worker has the gradient of the layer
        self.arrived = np.empty((steps, n_layers))
        self.waited = np.zeros((steps, n_workers))
        self.used = np.empty((steps, n_workers, n_layers), np.int64)
        self.used[:] = np.arange(steps)[:, None, None]
        """How many steps were in the layer that a worker used."""

    def compute(self, t: int) -> None:
        """Let all workers go forward and backward."""
        first = max(0, t - self.rule.max_outstanding)  # what is older has arrived
        self.ready[:] = 0.0
        for i, now in enumerate(self.free):
            begun = max(now, self.arrived[first].max()) if t >= self.rule.max_outstanding else now
            self.waited[t, i] += begun - now
            now, pace = begun, self.pace(i, t, begun)
            for layer, taken in enumerate(self.forward):
                arrived = self.arrived[first:t, layer]  # in the order of the steps
                begun = max(now, min(arrived[-1], self.passed[i])) if t else now
                self.waited[t, i] += begun - now
                if t and begun < arrived[-1]:
                    self.used[t, i, layer] = first + (arrived <= latest_tied(np.array(begun))).sum()
                now = begun + pace * taken
            for layer in reversed(range(self.backward.size)):
                now += pace * self.backward[layer]
                self.ready[layer] = max(self.ready[layer], now)
            self.free[i] = now

    def exchange(self, t: int, norms: np.ndarray, slowed: _Pace) -> None:
        """Let the gradients of a step be averaged, and find out when workers may pass."""
        now = self.arrived[t - 1].max() if t else 0.0
        for layer in reversed(range(self.takes.size)):
            begun = max(now, self.ready[layer])
            now = begun + slowed(layer, t, begun) * self.takes[layer]
            self.arrived[t, layer] = now
        moments = [-np.inf, *np.unique(self.arrived[t])]
        for i, own in enumerate(norms):
            self.passed[i] = next(
                moment for moment in moments if self.rule.passes(own, self.arrived[t] <= moment)
            )


class _Model:
    """The model, and what workers see of it."""

    def __init__(self, gradients: Gradients, stepsize: float, rule: Rule, bounds: np.ndarray):
        self.gradients, self.stepsize, self.rule = gradients, stepsize, rule
        self.layers = [slice(*pair) for pair in pairwise(bounds)]
        self.x = np.array(gradients.problem.x0, np.float64)
        self.past = deque([self.x], maxlen=rule.max_outstanding + 1)  # x_t is the last
        self.own = np.zeros((gradients.problem.n_workers, self.x.size))
        self.apart: list[np.ndarray] = []
        self.longest = self.deviation = 0.0
        self.size = float(np.linalg.norm(self.x))

    def step(self, t: int, used: np.ndarray) -> np.ndarray:
        """Take step t, with gradients at the views; return ‖g_i‖ by worker and layer."""
        views = np.array([self._view(t, i, steps) for i, steps in enumerate(used)])
        self.apart.append(np.linalg.norm(views - self.x, axis=1) / self.stepsize)
        self.own = np.array(
            [self.gradients.sampled(v[:, None], i, t)[:, 0] for i, v in enumerate(views)]
        )
        mean = self.own.mean(axis=0)
        self.x = self.x - self.stepsize * mean
        if not np.isfinite(self.x).all():
            raise DivergedError(f"schedule: the run diverged at step {t}; take a smaller stepsize.")
        self.past.append(self.x)
        self.size = max(self.size, float(np.linalg.norm(self.x)))
        self.longest = max(self.longest, float(np.linalg.norm(mean)))
        farthest = np.linalg.norm(self.own - mean, axis=1).max()
        self.deviation = max(self.deviation, float(farthest))
        return np.stack([np.linalg.norm(self.own[:, part], axis=1) for part in self.layers], axis=1)

    def _view(self, t: int, worker: int, used: np.ndarray) -> np.ndarray:
        """Return what a worker uses at step t: each layer with as many steps as had arrived."""
        view = np.empty_like(self.x)
        for part, n_steps in zip(self.layers, used, strict=True):
            view[part] = self.past[n_steps - t - 1][part]
            if n_steps < t and self.rule.substitutes:
                view[part] -= self.stepsize * self.own[worker, part]
        return view


_Pace = Callable[[int, int, float], float]
"""By what the seconds of a worker's job, or a layer's exchange, are multiplied."""


def _pace(name: str, said: Any, count: int, seed: int) -> _Pace:
    """Return worker times as factors."""
    times = parse_times("schedule", said)
    if isinstance(times, Conditions):
        raise AsgradError(
            f"schedule: {name} must be worker times without conditions, got {times.label}; layers "
            "have an exchange of their own."
        )
    clock = times.begin(count, seed)

    def pace(index: int, step: int, start: float) -> float:
        factor = float(clock.seconds(*clock[:3], index, step, start))
        if not 0 <= factor < np.inf:
            raise AsgradError(
                f"schedule: {name} must be finite and >= 0, since all wait for each, got "
                f"{factor:g} of {times.label} at step {step}."
            )
        return factor

    return pace
