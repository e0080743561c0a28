"""Elastic consistency: how far views, at which gradients are taken, are from the model."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from asgrad import memory
from asgrad._utils.registry import build, label
from asgrad.encoders import Faults
from asgrad.encoders.base import strays_of
from asgrad.engine.replay import Result, replay
from asgrad.engine.replay.buffers import has_virtual_iterate
from asgrad.engine.replay.diagnostics import Views
from asgrad.engine.replay.gossip_task import get_gossip_method
from asgrad.errors import AsgradError, DivergedError, check_type, check_positive
from asgrad.gossip.base import network_of
from asgrad.optimizers import SGD
from asgrad.problems import Problem
from asgrad.problems.base import check_problem
from asgrad.recipes import Parts, parts_of
from asgrad.theorems import LAST, Theorem
from asgrad.theory.iterates import check_start
from asgrad.theory.mixing import MOST_WORKERS, mixing_time
from asgrad.theory.residuals import kept_back, n_missed
from asgrad.trace import Trace
from asgrad.trace.tables import JobStatus

_OF_VIEWS = Theorem(
    "elastic consistency, docs/elastic.md",
    stepsize={"speed": "1 / (2 * L * (τ_max + 1))"},
    rate={
        "speed": "2 * F0 / (γ * T)",
        "noise": "L * γ * ω * σ**2",
        "views": "(L * γ * B)**2",
    },
    conditions=("L * γ <= 1", "ζ <= 0"),
    assumes=("unbiased gradients, whose noise and times do not depend on one another",),
)
OF_MODELS = replace(_OF_VIEWS, stepsize={"speed": "1 / L"}, conditions=("L * γ <= 1",))
"""Of a mean of models, whose steps have one gradient of every worker: their data may differ."""
OF_STRONGLY_CONVEX = replace(
    _OF_VIEWS,
    source="elastic consistency, strongly convex, docs/elastic.md",
    stepsize={"speed": "μ / (4 * L**2)"},
    rate={
        "speed": "L / 2 * R_0**2 * exp(-μ * γ * T / 2)",
        "noise": "L * γ * ω * σ**2 / μ",
        "views": "L * (L * γ * B)**2 * (1 / μ**2 + 2 * γ / μ)",
    },
    conditions=("4 * L**2 * γ <= μ", "ζ <= 0"),
    bounds=LAST,
)
"""Where the model is what is followed."""
_OF_CODES = replace(
    _OF_VIEWS,
    rate={
        "speed": "4 * F0 / (γ * T)",
        "noise": "2 * L * γ * ω * σ**2",
        "views": "4 * (L * γ * B)**2",
    },
)


_ROUNDED = 1e-5  # of what threads add up in single precision
_DIVERGED = "consistency: the run diverged; take a smaller stepsize."


@dataclass(frozen=True)
class Consistency:
    """How far the views v of a run were from x̃, the path that plain steps would take from them.

    x̃ moves by the gradients as they were computed at the views, x̃_0 = x_0: where nothing is lost on
    the way it is the model itself, with compression it is not. With momentum β it moves at once by
    all that a gradient brings in the end, γ/(1 − β) times it, which then stands for γ. Of a job of
    several gradients the view is what it has read, and their sum its gradient.

    Attributes
    ----------
    measured : float
        B: the largest ‖x̃_t − v‖/γ, over all steps t and the gradients that each uses. What a table
        keeps for many steps is measured at the first and the last of them.
    typical : float
        Its root mean square, likewise.
    model : float
        The largest ‖x_t − x̃_t‖/γ before a step; 0 where x̃ is the model, NaN where there is no x̃
        (adaptive optimizers, weight decay), so that `measured` is how far views were from the model
        itself, and of threads that measured only views.
    gradient : float
        M: the longest gradient, or direction of a step, that was met; under a schedule times S,
        which is 1 where the stepsize only falls from γ.
    bound : float
        What B can be at most with this M, and as models are rounded; infinity where nothing bounds
        it.
    formula : str
        Of the bound; why there is none, where that is so.
    n_missed : int
        How many messages were lost, or late: faults that the run was made with. Of several seeds
        the most.
    mixing_time : float
        t_mix: after how many steps at most whatever a step did stood in all views; infinity where
        something never does, or only little by little.
    in_mean : bool
        The bound is on the root mean square, since chance says what is left out of a gradient.
    own_models : bool
        Workers had models of their own, and B is how far those were from their mean. Of workers
        that meet in pairs a gradient may be of an older one, which can be farther away.
    share : float
        Of the gradients, whose views were measured; less than 1 of threads that did so themselves.

    References
    ----------
    Nadiradze, Markov, Chatterjee, Kungurtsev, Alistarh: Elastic consistency, arXiv 2001.05918,
    Definition 1. The bounds are derived in docs/elastic.md.
    """

    measured: float
    typical: float
    model: float
    gradient: float
    bound: float
    formula: str
    n_missed: int = 0
    mixing_time: float = np.inf
    in_mean: bool = False
    own_models: bool = False
    share: float = 1.0

    @property
    def ratio(self) -> float:
        """What was measured, as a share of the bound; NaN where that is 0, or there is none."""
        found = self.typical if self.in_mean else self.measured
        return found / self.bound if 0 < self.bound < np.inf else np.nan

    @property
    def mixed(self) -> float:
        """2 M t_mix, which B is at most, too."""
        return 2 * self.gradient * self.mixing_time if self.mixing_time < np.inf else np.inf

    def __str__(self) -> str:
        """One line, and one more of what is known beside."""
        share = "" if np.isnan(self.ratio) else f", {self.ratio:.2g} of it"
        share += " in the mean square" if share and self.in_mean else ""
        missed = f"; {self.n_missed} messages were lost or late" if self.n_missed else ""
        mixed = ""
        if self.mixing_time < np.inf:
            mixed = f"; t_mix ≤ {self.mixing_time:g}, 2 M t_mix ≤ {self.mixed:.4g}"
        bound = f"bound, derived: {self.formula} = {self.bound:.4g}{share}{mixed}"
        if self.bound == np.inf:
            bound = f"nothing bounds that: {self.formula}"
        who, whom = ("models", "their mean") if self.own_models else ("views", "the model")
        who += f", as far as measured ({self.share:.2g} of them)," if self.share < 1 else ""
        return (
            f"{who} were at most B = {self.measured:.4g} stepsizes from {whom}, typically "
            f"{self.typical:.4g}; {bound}{missed}"
        )


def consistency(trace: Trace, problem: Problem, stepsize: float) -> Consistency:
    """Measure the elastic consistency constant B of a run, and put its bound beside it.

    Parameters
    ----------
    trace : Trace
        Of any recipe. Of threads that read what others were writing it says how far their views
        were, as far as they were measured: that is taken.
    problem : Problem
    stepsize : float > 0
        γ; what a schedule makes of it changes M, not the unit of B.

    Raises
    ------
    AsgradError
        If the run took no step, or diverged.

    Examples
    --------
    >>> import asgrad as ag
    >>> problem = ag.problems.Tridiagonal(8, n_workers=2)
    >>> trace = ag.simulate("pure", "linear", n_workers=2, steps=50)
    >>> found = ag.theory.consistency(trace, problem, 0.1)
    >>> 0 < found.measured <= found.bound
    True
    """
    check_type("consistency", "trace", trace, Trace, "ag.Trace.load(path)")
    check_problem("consistency", problem)
    stepsize = check_positive("consistency", "stepsize", stepsize)
    if trace.n_steps == 0:
        raise AsgradError("consistency: the run must have taken a step, it took none.")
    if not trace.header.replayable:
        return of_threads(trace, problem)
    check_start("consistency", trace, problem)
    result = replay(trace, problem, stepsize, evaluations=0, views=True)
    assert result.views is not None
    own_models = trace.header.own_models
    return of_models(result.views, trace) if own_models else of_views(result, trace, problem)


def of_models(views: Views, trace: Trace) -> Consistency:
    """Return how far workers with models of their own were from the mean, which takes x̃'s place.

    Where they meet in pairs that is 2 M t_mix at most, t_mix of the run: a gradient counts in full
    for t_mix steps, then half for as many, and so on. A round of gossip shrinks what models differ
    by to λ of it, in the mean square over the workers, and H steps add H γ M at most. Neither holds
    of workers that were away.
    """
    parts = parts_of("consistency", trace.recipe, trace.header)
    method = get_gossip_method(trace.header, parts)
    if not np.isfinite(views.largest).all():
        raise DivergedError(_DIVERGED)
    longest, bound, mixes = float(views.direction.max(initial=0.0)), np.inf, np.inf
    formula = "none where more is mixed than models"
    if trace.absences.worker.size:
        formula = "none where workers were away, whose models stayed behind"
    elif parts.schedule is not None:
        formula = "none is derived where the stepsize changes"
    elif method.in_pairs:
        formula = "t_mix is not known of a run so short, or of so many workers"
        mixes = mixing_time(trace) if trace.n_workers <= MOST_WORKERS else np.inf
        if mixes < np.inf:
            bound, formula = 2 * longest * mixes, "2 M t_mix"
    elif method.strays_by_steps:
        network, period = network_of(method, trace.n_workers), method.period(trace.header.bound)
        mixes = period * network.mixing_time
        bound, formula = period * longest / network.gap, "H M/(1 − λ)"
    return Consistency(
        measured=float(views.largest.max(initial=0.0)),
        typical=float(np.sqrt(np.square(views.root_mean_square).mean())),
        model=0.0,
        gradient=longest,
        bound=bound,
        formula=formula,
        n_missed=n_missed(trace, parts),
        mixing_time=mixes,
        in_mean=True,
        own_models=True,
    )


class NotPlainError(AsgradError):
    """No theorem is about the steps of a run; its B can be measured all the same."""


def check_plain(owner: str, trace: Trace, parts: Parts, *, several: bool = False) -> None:
    """Refuse a run whose steps are not those of SGD; its gradients may have been encoded, or have
    momentum.

    `several`: a job may be several gradients, which then have none.
    """
    work = parts.work if several and not (parts.work and parts.work.adam) else None
    once = (trace.jobs.work == 1).all() and not trace.header.own_models
    optimizer = parts.optimizer if once and np.isfinite(parts.optimizer.reach) else SGD()
    others = parts.beside(
        Parts(stepsize=parts.stepsize, encoder=parts.encoder, work=work, optimizer=optimizer)
    )
    if others or (not several and (trace.jobs.work > 1).any()):
        raise NotPlainError(
            f"{owner}: theorems are about plain steps of SGD, with one gradient a job; the run was "
            f"made with {' and '.join(map(label, others)) or 'jobs of several gradients'}."
        )


def theorem_of(parts: Parts) -> Theorem:
    """Return what a measured B promises; twice as much where the model is not what is followed."""
    return _OF_VIEWS if parts.is_direct else _OF_CODES


def overlap(trace: Trace) -> float:
    """Return ω, the largest Σ_j w_j² of a step: its direction has at most the variance ω σ².

    Raises
    ------
    AsgradError
        If a step is no mean of gradients that enter no other.
    """
    rows = trace.contributions
    sums = np.bincount(rows.first_step, rows.weight, trace.n_steps)
    if not rows.enter_once or not np.allclose(sums, 1, rtol=1e-9):
        raise AsgradError("every step must be a mean of gradients that enter no other step")
    return float(
        np.bincount(rows.first_step, np.square(rows.weight)).max(initial=1.0 / rows.job.size)
    )


def of_views(result: Result, trace: Trace, problem: Problem) -> Consistency:
    """Return the constants of a run that a replay has measured, over all its lanes.

    Each seed has messages of its own that are late.

    Raises
    ------
    AsgradError
        If it diverged.
    """
    rows, parts = trace.contributions, parts_of("consistency", trace.recipe, trace.header)
    views = result.views
    assert views is not None
    parts = parts.fitted(problem.dim, problem.shapes, problem.n_workers)
    if not np.isfinite(views.direction).all():
        raise DivergedError(_DIVERGED)
    longest, noise = (float(each.max(initial=0.0)) for each in (views.direction, views.noise))
    follows = has_virtual_iterate(parts)
    if follows and parts.encoder is not None:  # of a step only the longest gradient is known
        longest *= max(1.0, float(np.bincount(rows.first_step, abs(rows.weight)).max(initial=0.0)))
    longest *= _swing(trace, parts)
    reach = parts.reach if follows else 1.0
    seeds = np.unique(result.seeds).tolist()
    of_seeds = [kept_back(trace, problem.dim, parts, seed) for seed in seeds]
    kept = max(of_seeds, key=lambda each: each.weight)
    bound, formula = np.inf, kept.formula
    if kept.weight < np.inf:  # whose product with M = 0 would be none
        lag = trace.oldest
        bound = (lag + kept.weight) * longest
        rounding = lag * _rounded_off(result, problem)
        formula += " and rounding" if rounding > 1e-3 * bound else ""
        bound += rounding
    substitutes = isinstance(parts.encoder, Faults) and parts.encoder.substitute
    if substitutes and bound < np.inf and parts.optimizer.reach == 1 and _in_rounds(trace):
        bound, formula = 2 * strays_of(parts.encoder) * noise, "2 σ f/p"
    return Consistency(
        measured=float(views.largest.max(initial=0.0)) / reach,
        typical=float(np.sqrt(np.square(views.root_mean_square).mean())) / reach,
        model=float(views.model.max(initial=0.0)) / reach if follows or parts.is_direct else np.nan,
        gradient=longest,
        bound=bound,
        formula=formula,
        n_missed=max(n_missed(trace, parts, seed) for seed in seeds),
        mixing_time=max(each.mixing_time for each in of_seeds),
        in_mean=kept.in_mean,
    )


def _swing(trace: Trace, parts: Parts) -> float:
    """Return S: the last factor of the run's schedule, and all by which it has risen and fallen."""
    if parts.schedule is None:
        return 1.0
    first, used = trace.first_steps, np.unique(trace.contributions.job)
    n_used = np.append(0, np.cumsum(np.bincount(first[used], trace.jobs.work[used], trace.n_steps)))
    kernel, numbers = (
        type(parts.schedule).kernel,
        parts.schedule.numbers(parts.schedule.parameters()),
    )
    factors = [
        kernel(numbers, step, moment, int(n_used[step]))
        for step, moment in enumerate(trace.step_times.tolist())
    ]
    return float(abs(factors[-1]) + np.abs(np.diff(factors)).sum())


def _rounded_off(result: Result, problem: Problem) -> float:
    """Return by how many stepsizes rounding may move a model in a step, nearly.

    That is more than nothing in single precision, where a stepsize is small.
    """
    with np.errstate(over="ignore"):  # of runs that diverge
        size = max(np.linalg.norm(problem.x0), np.linalg.norm(result.models, axis=0).max())
    return float(np.finfo(result.models.dtype).eps * size / result.stepsizes.min())


def scheme_of(trace: Trace) -> memory.Scheme:
    """Return how the threads of a run shared the model."""
    return build("scheme", memory, trace.header.times.removeprefix("measured:"))


def lags_of(trace: Trace) -> np.ndarray:
    """Return of how many steps the view of each gradient may have been from x̃, as the scheme by
    which threads shared the model has it."""
    jobs, used = trace.jobs, trace.jobs.fate == JobStatus.APPLIED
    steps = trace.first_steps[used], jobs.read_step[used]
    return scheme_of(trace).lags(*steps, jobs.worker[used], trace.n_workers)


def of_threads(trace: Trace, problem: Problem) -> Consistency:
    """Return the constants of a run whose threads shared the model, from what they measured.

    Of a step that comes between a read and a write they may have seen any part of the code, and of
    what was kept back: s M and (1 + s) M at most.

    Raises
    ------
    AsgradError
        If they measured nothing, or the run diverged.
    """
    jobs = trace.jobs
    measured = ~np.isnan(jobs.view_distance)
    lengths = jobs.view_distance, jobs.gradient_length
    if trace.header.stopped_by == "diverged" or any(np.isinf(each).any() for each in lengths):
        raise DivergedError(_DIVERGED)
    if not measured.any():
        raise AsgradError(
            "consistency: the run cannot be computed again, and no view was measured; let it take "
            "more steps, or ag.SharedMemory(measure_every=1)."
        )
    parts = parts_of("consistency", trace.recipe, trace.header)
    parts = parts.fitted(problem.dim, problem.shapes, problem.n_workers)
    apart = jobs.view_distance[measured] / parts.reach
    is_known = ~np.isnan(jobs.gradient_length)  # also where no view was noted
    longest = float(jobs.gradient_length[is_known].max())
    scheme = scheme_of(trace)
    bound, formula, names = np.inf, scheme.why_unbounded, scheme.lag
    kept = kept_back(trace, problem.dim, parts, trace.header.seed)
    if parts.encoder is not None and not formula:
        formula = kept.formula if kept.weight == np.inf else scheme.why_feedback_fails
    lag = int(lags_of(trace).max(initial=0))
    if scheme.n_copies > 1 and not formula:
        names = names.replace("τ_max", "τ_max + A")
        lag += int(trace.header.bound.get("apart", trace.n_steps))
    mixes = np.inf
    if not formula:
        bound, formula = lag * longest, f"({names}) M"
        if parts.encoder is None and scheme.knows_delays:
            mixes = lag + 1
        if parts.encoder is not None:
            bound = (lag * (1 + 2 * kept.sent) + kept.weight) * longest * (1 + _ROUNDED)
            formula = kept.formula.replace("τ_max", f"({names}) (1 + 2s)")
        rounding = lag * trace.header.bound.get("rounding", 0.0)
        formula += " and rounding" if rounding > 1e-3 * bound else ""
        bound += rounding
        formula += "" if scheme.takes_all else ", a block standing for a gradient"
        share = is_known[jobs.fate == JobStatus.APPLIED].mean()
        if share < 1:
            formula += f", estimated, since M is that of {share:.2g} of the gradients"
    return Consistency(
        measured=float(apart.max()),
        typical=float(np.sqrt(np.square(apart).mean())),
        model=0.0 if parts.is_direct else np.nan,
        gradient=longest,
        bound=bound,
        formula=formula,
        n_missed=n_missed(trace, parts),
        mixing_time=mixes,
        share=float(measured[jobs.fate == JobStatus.APPLIED].mean()),
        in_mean=kept.in_mean,
    )


def _in_rounds(trace: Trace) -> bool:
    """Say whether every step is the mean of one gradient of each worker, none of them old."""
    rows, n_workers = trace.contributions, trace.n_workers
    return (
        int(trace.delays.max(initial=0)) == 0
        and rows.job.size == n_workers * trace.n_steps
        and bool((trace.jobs.draw[rows.job] == rows.first_step).all())
        and np.allclose(rows.weight, 1 / n_workers, rtol=1e-9)
    )
