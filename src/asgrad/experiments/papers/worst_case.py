"""The worst case over all smooth functions, by delay: claims (i) and (ii) of arXiv 2206.08307."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad.engine.simulation import simulate
from asgrad.errors import check_integer
from asgrad.experiments.papers import koloskova
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.harness.multi_run import MeasuredRuns, MultiRunExperiment
from asgrad.experiments.papers.harness.power_laws import PowerLaw
from asgrad.experiments.papers.verdict import (
    MIN_FACTOR,
    OURS,
    PAPER,
    Verdict,
    check,
    judge,
    make_measurements,
)
from asgrad.methods.recipes import parse_trace_parts
from asgrad.methods.theorems import Constants
from asgrad.problems import Quadratic
from asgrad.theory import expected_error, trace_bound
from asgrad.theory.weights import compute_gradient_weights
from asgrad.times import Fixed
from asgrad.trace import Trace

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_AXES = {"τ_max": "largest delay", "τ_avg": "mean delay"}
_RULES = {
    "earlier": ("earlier analyses: Lγ = 1/(2 τ_max)", "C7v-"),
    "constant": ("paper, constant: Lγ = 1/(2 √(τ_max τ_C))", "C0o-"),
    "adaptive": ("paper's delay-adaptive rule, from Lγ = 1/(2 τ_C)", "C1s-"),
    "large": ("larger constant: Lγ = 1/(2 τ_C)", "kx:"),
}
"""The label and the line format of each stepsize rule."""
_UNIT_CONSTANTS = Constants(smoothness=1, variance=0, heterogeneity=0, f_start=1, f_star=0)
_WORKERS = 10  # while τ_max varies
_LARGEST_DELAY = 1024  # while τ_avg varies
_MIN_STEPS = 2000
_STRAGGLER_JOBS = 3.125  # a trace goes on after the straggler's third gradient
_TOLERANCE = 0.1  # of a fitted exponent
_RULE = "steps to a mean ‖∇f‖² of ε that trace_bound guarantees without noise"


@dataclass(frozen=True)
class BoundCurve:
    """One stepsize rule along one kind of delay. The column "time" holds the delay."""

    rule: str
    axis: str


BoundRuns = MeasuredRuns[BoundCurve]


@dataclass(frozen=True)
class KoloskovaWorstCase(MultiRunExperiment[BoundCurve]):
    """The worst case over all smooth functions, against the largest and the mean delay.

    One worker is slower than the others. `ag.theory.trace_bound` bounds the worst case of each
    trace from above, and the function L x²/2 bounds it from below. Nothing is random.

    Parameters
    ----------
    slower : tuple of int
        Slowdown factors of one of ten workers. They vary τ_max at a fixed τ_avg.
    workers : tuple of int
        Numbers of workers, from 2 to 1024. They vary τ_avg at τ_max ≈ 1024.
    """

    slower: tuple[int, ...] = (10, 30, 100, 300, 1000)
    workers: tuple[int, ...] = (5, 9, 17, 33)

    name: ClassVar[str] = "koloskova-worst-case"
    reference: ClassVar[str] = koloskova.PAPER
    case_type: ClassVar[type] = BoundCurve
    note: ClassVar[str] = (
        "the worst case is the number of steps to a mean ‖∇f‖² of ε. Its upper bound (trace_bound) "
        "holds for all L-smooth functions, and its lower bound is the number on f(x) = Lx²/2. The "
        "exponents follow from the prescribed stepsizes; the computation checks that these are safe"
    )
    _setting: ClassVar[str] = (
        "τ_C concurrent workers, one of them a straggler, minimize any L-smooth function without "
        "noise, from the initial gap F0 = f(x_0) − min f."
    )
    _panels: ClassVar[str] = (
        "Steps until the mean of ‖∇f‖² is ε, at stepsize γ. Left: one of ten workers gets slower. "
        "Right: more workers, at τ_max ≈ 1024. Lines are the upper bound for all L-smooth "
        "functions. Bands reach down to the lower bound, the steps on f(x) = Lx²/2, so they "
        "contain the true worst case. τ_C is the number of concurrent workers, and F0 = f(x_0) − "
        "min f."
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for count in self.workers:
            check_integer(type(self).__name__, "workers", count, minimum=2, maximum=_LARGEST_DELAY)

    def cases(self, found: BoundRuns) -> Iterator[BoundCurve]:
        """Yield every curve, whatever is in `found`."""
        return (BoundCurve(*pair) for pair in product(_RULES, _AXES))

    @property
    def n_cases(self) -> int:
        """Number of curves."""
        return len(_RULES) * len(_AXES)

    def measure(self, case: BoundCurve, data: str) -> Iterator[dict[str, Any]]:
        """Yield both bounds of `case` on T × mean ‖∇f‖² / (L F0), by delay; `data` is unused."""
        clusters: set[tuple[int, float]] = {(_WORKERS, factor) for factor in self.slower}
        if case.axis == "τ_avg":
            clusters = {(count, _LARGEST_DELAY / (count - 1)) for count in self.workers}
        recipe = "pure+koloskova" if case.rule == "adaptive" else "pure"
        for n_workers, slowdown in sorted(clusters):
            times = Fixed((1.0,) * (n_workers - 1) + (slowdown,))
            steps = max(_MIN_STEPS, round(_STRAGGLER_JOBS * slowdown * (n_workers - 1)))
            trace = simulate(recipe, times, n_workers=n_workers, steps=steps)
            tau_max = trace.summary.tau_max
            scales = {"earlier": tau_max, "constant": math.sqrt(tau_max * n_workers)}
            stepsize = 1 / (2 * scales.get(case.rule, n_workers))
            yield {
                "time": float(tau_max if case.axis == "τ_max" else trace.summary.tau_avg),
                "stepsize": stepsize,
                "upper": steps * trace_bound(trace, _UNIT_CONSTANTS, stepsize).value,
                "lower": steps * _compute_quadratic_error(trace, stepsize),
            }

    def judge(self, found: BoundRuns) -> list[Verdict]:
        """Compare the exponents of the bounds `found` with those of the paper's rates."""
        constant = "with a constant stepsize, the steps needed grow at most like √(τ_max τ_avg)"
        adaptive = "with the delay-adaptive stepsize, the steps needed grow at most like τ_avg"
        with np.errstate(invalid="ignore"):
            ratios = _get_column(found, "large", "upper") / _get_column(found, "adaptive", "upper")
        ratio = Estimate.exact(float(ratios.max()))
        checks = check("worst case, larger constant / delay-adaptive", ratio, at_most=MIN_FACTOR)
        large = "on these traces, a larger constant stepsize is safe too, and about as fast"
        return [
            _judge_exponents(found, "constant", constant, (0.5, 0.5)),
            _judge_exponents(found, "adaptive", adaptive, (0.0, 1.0)),
            judge(large, checks, f"{_RULE}; the largest ratio of all traces", source=OURS),
        ]

    def draw(self, found: BoundRuns) -> Figure:
        """Return the upper bounds `found` by delay, shaded down to the lower bounds."""
        from asgrad._display.paper_figure import PaperFigure

        figure = PaperFigure(figsize=(9.0, 4.4), layout="constrained")
        panels = figure.subplots(1, len(_AXES), sharey=True)
        for axes, (axis, title) in zip(panels, _AXES.items(), strict=True):
            for rule, (label, line_format) in _RULES.items():
                run = found.measured[BoundCurve(rule, axis)]
                delays = run["time"]
                (line,) = axes.plot(delays, run["upper"], line_format, label=label)
                color = line.get_color()
                axes.fill_between(delays, run["lower"], run["upper"], color=color, alpha=0.1)
            axes.set(xscale="log", yscale="log", xlabel=f"{title} {axis}")
            axes.set_xticks(delays, [f"{delay:.0f}" for delay in delays])
            axes.set_xticks([], minor=True)
            axes.grid(alpha=0.25)
        panels[0].set_ylabel("worst-case steps to ε, in units of L F0/ε")
        figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=2)
        return figure


def _compute_quadratic_error(trace: Trace, stepsize: float) -> float:
    """Return the weighted mean of ‖∇f‖² that `trace_bound` bounds, for f = x²/2 and F0 = 1."""
    problem = Quadratic(np.ones(1), n_workers=trace.n_workers)
    squares = expected_error(trace, problem, stepsize).squared_gradient_norm[:, 0]
    rule = parse_trace_parts("reproduce", trace).stepsize
    weights = compute_gradient_weights(trace, rule, stepsize, lambda: 1.0)
    mean = np.average(squares[trace.contributions.first_step], weights=weights)
    return float(2 * mean / squares[0])


def _get_column(found: BoundRuns, rule: str, column: str) -> np.ndarray:
    """Return a measurement of all traces."""
    return np.concatenate([run[column] for run in found.of(rule=rule)])


def _judge_exponents(
    found: BoundRuns, rule: str, claim: str, exponents: tuple[float, float]
) -> Verdict:
    """Check the upper bound of a stepsize rule against the `exponents` of τ_max and τ_avg."""
    checks = []
    for (axis, title), predicted in zip(_AXES.items(), exponents, strict=True):
        run = found.measured[BoundCurve(rule, axis)]
        slope = PowerLaw(run["time"], run["upper"][None]).exponent.value
        checks += check(
            f"exponent of the {title} {axis}",
            Estimate.exact(slope),
            at_most=predicted + _TOLERANCE,
            paper=f"{predicted:g}",
        )
    gaps = _get_column(found, rule, "upper") / _get_column(found, rule, "lower")
    context = make_measurements("upper / lower bound, at most", float(gaps.max()))
    return judge(claim, checks, _RULE, source=PAPER, context=context)
