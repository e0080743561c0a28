"""Experiments on the theorems of Koloskova, Stich and Jaggi (arXiv 2206.08307)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from math import inf, isnan, nan
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad._display.curves import common_curves
from asgrad._display.labels import method_name
from asgrad.engine.replay import Result
from asgrad.engine.simulation import simulate
from asgrad.errors import check_choice
from asgrad.experiments import Comparison
from asgrad.experiments.comparison.views.fastest_stepsizes import choose_fastest_stepsizes
from asgrad.experiments.papers import verdict
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.experiment import ComparisonExperiment, Conclusion, Curve
from asgrad.experiments.papers.harness.curve_figure import draw_comparison
from asgrad.experiments.papers.harness.final_values import mean_square, tuned_scores
from asgrad.experiments.papers.harness.power_laws import PowerLaw, draw_power_laws
from asgrad.experiments.papers.verdict import (
    MIN_FACTOR,
    OURS,
    Verdict,
    check,
    judge,
    make_measurements,
)
from asgrad.problems import LeastSquares, Logistic, Quadratic
from asgrad.times import Fixed

if TYPE_CHECKING:
    from matplotlib.figure import Figure

PAPER = "arXiv 2206.08307"
MINIBATCH_CLAIM = f"asynchronous SGD takes at most {MIN_FACTOR} times as long as minibatch SGD"


@dataclass(frozen=True)
class KoloskovaSlowWorker(ComparisonExperiment):
    """Constant versus delay-adaptive stepsizes with one worker that is 10 to 1000 times slower.

    Parameters
    ----------
    steps : int
        Number of server steps.
    evaluations : int
        Number of evaluations per run.
    slower : tuple of int
        Slowdown factors of the tenth worker relative to the other nine.
    goal : float
        Target gradient norm, relative to the initial one.
    seeds : int
        Number of seeds for the gradient noise.
    """

    steps: int = 40_000
    evaluations: int = 2000
    slower: tuple[int, ...] = (10, 30, 100, 300, 1000)
    goal: float = 1e-3
    seeds: int = 6

    name: ClassVar[str] = "koloskova-slow-worker"
    reference: ClassVar[str] = PAPER
    _setting: ClassVar[str] = (
        "Ten workers minimize a quadratic with little noise, and one of them is slower by a "
        "varying factor."
    )
    _panels: ClassVar[str] = (
        "Steps to the target with one straggler among ten workers, with a tuned stepsize at each "
        "point."
    )

    def __post_init__(self) -> None:
        """Sort the slowdown factors, because the verdicts compare the last with the first."""
        super().__post_init__()
        object.__setattr__(self, "slower", tuple(sorted(set(self.slower))))

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`, with one scenario per slowdown of the straggler."""
        problem = Quadratic(np.linspace(0.1, 1.0, 20), n_workers=10, noise=1e-5)
        return {
            "problem": problem,
            "times": {f"{slower}×": Fixed((1.0,) * 9 + (slower,)) for slower in self.slower},
            "methods": ["pure", "pure+koloskova"],
            "stepsizes": [2.0**-k for k in range(16)],
            "seeds": self.seeds,
            "steps": self.steps,
            "evaluations": self.evaluations,
            # with this metric, the report shows the straggler's gradients
            "metric": "time_to_target",
            "target": self.goal * float(np.linalg.norm(problem.full_gradient(problem.x0))),
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check whether the straggler slows down SGD with constant and delay-adaptive stepsizes."""
        constant, adaptive = question["methods"]
        verdicts = [
            # The theorem is only an upper bound, and does not cover the last model.
            self._judge_slowdown(
                found,
                constant,
                "a straggler slows down a constant stepsize",
                OURS,
                at_least=MIN_FACTOR,
            ),
            self._judge_slowdown(
                found,
                adaptive,
                "a straggler does not slow down the delay-adaptive stepsize",
                verdict.PAPER,
                at_most=MIN_FACTOR,
            ),
        ]
        return Conclusion(verdicts, draw=partial(self._draw, found, question))

    def _draw(self, comparison: Comparison, question: dict[str, Any]) -> Figure:
        """Return a figure of the steps to the target by slowdown; a miss counts as all steps."""
        score, laws = partial(_settling_point, axis="steps", goal=question["target"]), {}
        for method in question["methods"]:
            steps = [tuned_scores(comparison.runs(s, method), score) for s in question["times"]]
            shown = np.clip(np.transpose(steps), 1, self.steps)
            laws[method_name(method)] = PowerLaw(np.array(self.slower), shown)
        ylabel = f"steps to the target (at most {self.steps})"
        return draw_power_laws([("slowdown of the straggler", ylabel, laws)])

    def _judge_slowdown(
        self, comparison: Comparison, method: str, claim: str, source: str, **limits: Any
    ) -> Verdict:
        """Check by how much the slowest straggler delays the target, against `check`'s `limits`."""
        (goal,) = comparison.scenarios[0].targets
        first, last = (comparison.scenarios[index].name for index in (0, -1))
        runs = [comparison.runs(scenario, method) for scenario in (last, first)]
        checks = []
        for axis, unit in (("steps", "steps"), ("times", "seconds")):
            score = partial(_settling_point, axis=axis, goal=goal)
            ends = ([getattr(run, axis)[-1] for run in seeds] for seeds in runs)
            slowdown = Estimate.from_times(*(tuned_scores(seeds, score) for seeds in runs), *ends)
            quantity = f"{unit} to target, {last} / {first}"
            checks += check(quantity, slowdown, axis=axis[:-1], valid=first != last, **limits)
        rule = (
            f"until ‖∇f‖ stays below {self.goal:g} times its initial value, at the best stepsizes"
        )
        return judge(claim, checks, rule, source=source)


def _settling_point(run: Result, *, axis: str, goal: float) -> np.ndarray:
    """Return, per stepsize, the step or time from which ‖∇f‖ stays at most `goal`, or infinity."""
    above = ~(run.gradient_norm <= goal)
    last = len(above) - np.argmax(above[::-1], axis=0)  # first evaluation after the last one above
    grid = np.append(getattr(run, axis).astype(float), np.inf)
    return np.where(above.any(axis=0), grid[last], 0.0)


@dataclass(frozen=True)
class KoloskovaMinibatch(ComparisonExperiment):
    """Time to target of asynchronous versus minibatch SGD, for five worker time models.

    Parameters
    ----------
    until_time : float
        Run length in virtual seconds. The fastest workers take about one second per job.
    seeds : int
        Number of seeds.
    batch : int
        Batch size.
    """

    until_time: float = 400.0
    seeds: int = 12
    batch: int = 16

    name: ClassVar[str] = "koloskova-minibatch"
    reference: ClassVar[str] = PAPER
    data: ClassVar[str] = "w7a"
    _setting: ClassVar[str] = (
        "Ten workers train logistic regression on all of {data} with batch size {batch}, under "
        "five models of job times."
    )
    _panels: ClassVar[str] = (
        "Methods at the stepsizes that reach the dotted target first. Each column has one model "
        "of job times."
    )

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`, with one scenario per worker time model."""
        return {
            "problem": Logistic(
                data, n_workers=10, split="shared", batch=self.batch, regularization=0.01
            ),
            "times": {
                "equal": "fixed",
                "1 to 10 s": "linear",
                "one 10 times slower": Fixed((1.0,) * 9 + (10.0,)),
                "exponential": "exponential",
                "heavy tail": "pareto:tail=1.5",
            },
            "methods": ["sync", "pure"],
            "seeds": self.seeds,
            "until_time": self.until_time,
            "evaluations": 400,
            "metric": "time_to_target",
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check that asynchronous SGD needs at most 1.25 times the time of minibatch SGD."""
        speedups = {}
        for scenario in found.scenarios:
            score = partial(_first_time_at, goal=scenario.targets[0] if scenario.targets else 0.0)
            sync, pure = (
                tuned_scores(found.runs(scenario.name, method), score)
                for method in question["methods"]
            )
            speedups[scenario.name] = Estimate.from_times(
                sync, pure, self.until_time, self.until_time
            )
        checks = check("speedup", speedups, at_least=1 / MIN_FACTOR, axis="time")
        rule = "time to 1.25 times the gradient norm of tuned minibatch SGD, at the best stepsizes"
        claim = f"on the worker times that were run, {MINIBATCH_CLAIM}"
        verdicts = [judge(claim, checks, rule, source=OURS)]
        return Conclusion(verdicts, draw=partial(_draw_fastest, found))


def _draw_fastest(comparison: Comparison) -> Figure:
    """Draw the targets, and the curves at the stepsizes that reach them first."""
    figure = draw_comparison(choose_fastest_stepsizes(comparison), {})
    for axes, scenario in zip(figure.axes, comparison.scenarios, strict=True):
        for target in scenario.targets:
            axes.axhline(target, color="gray", linestyle=":", linewidth=1)
    return figure


def _tune_for_mean(runs: list[Result]) -> Curve:
    """Return the curves at the stepsize with the lowest mean of ‖∇f‖² over the run."""
    errors = np.median([mean_square(run) for run in runs], axis=0)
    best = float(runs[0].stepsizes[np.nan_to_num(errors, nan=inf).argmin()])
    return Curve(*(common_curves(runs, best, "gradient_norm", axis) for axis in ("steps", "times")))


def _first_time_at(run: Result, *, goal: float) -> np.ndarray:
    """Return, per stepsize, the first time at which ‖∇f‖ is at most `goal`, or infinity."""
    return np.where(run.gradient_norm <= goal, run.times[:, None], inf).min(axis=0)


@dataclass(frozen=True)
class KoloskovaOddData(ComparisonExperiment):
    """Non-IID data with one outlier worker that is either fast or slow.

    The objectives are f_i(x) = ‖x − c_i‖²/2, with c_i = 0 for all workers but the outlier. Jobs are
    assigned uniformly at random.

    Parameters
    ----------
    steps : int
        Number of server steps.
    early : int
        Shorter horizon at which the claim is also checked.
    seeds : int
        Number of seeds.
    slower : tuple of float
        Slowdown factors of the slow worker.
    jobs : int
        Number of jobs in flight.
    start : {"neutral", "ones", "zeros"}
        The initial model, at distance 1 from the minimizer (½, ½, ½, ½). While jobs wait at a slow
        outlier, the other workers pull the model toward 0. That helps from "ones" and hurts from
        "zeros". From "neutral", (1, 0, 1, 0), this bias is orthogonal to the initial error.
    """

    steps: int = 10_000
    early: int = 1000
    seeds: int = 30
    slower: tuple[float, ...] = (2.0, 5.0, 10.0)
    jobs: int = 50
    start: str = field(default="neutral", kw_only=True)

    name: ClassVar[str] = "koloskova-odd-data"
    reference: ClassVar[str] = PAPER
    note: ClassVar[str] = "the result depends on the setting start; ones favors a slow outlier"
    _setting: ClassVar[str] = (
        "Ten workers, one of them slow, minimize quadratics that agree except on one outlier, "
        "which is either a fast worker or the slow one."
    )
    _panels: ClassVar[str] = (
        "Each curve is tuned for the mean over the whole run. A column's title says whether the "
        "worker with outlying data is fast or slow, and how much slower the slow worker is."
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("start", self.start, ("neutral", "ones", "zeros"))

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`: a fast and a slow outlier for each slowdown."""
        scenarios = {
            f"{speed}, {slower:g}×": (outlier, slower)
            for slower in self.slower
            for speed, outlier in (("fast", 0), ("slow", 9))
        }
        return {
            "problem": {
                name: make_outlier_problem([outlier], 10, self.start)
                for name, (outlier, _) in scenarios.items()
            },
            "times": {
                name: Fixed((1.0,) * 9 + (slower,)) for name, (_, slower) in scenarios.items()
            },
            "methods": [f"random:concurrency={self.jobs}"],
            "stepsizes": [2.0 ** (-k / 2) for k in range(24)],
            "seeds": self.seeds,
            "steps": self.steps,
            "evaluations": max(self.steps // 10, 1),
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check whether the error is higher when the outlier is the slow worker."""
        delays = {name: self._outlier_delay(question, name) for name in question["times"]}
        horizons = sorted({min(self.early, self.steps), self.steps})
        verdicts = [self._judge_horizon(found, steps, delays) for steps in horizons]
        (method,) = {key.method for key in found.results}
        curves = {name: {method: _tune_for_mean(found.runs(name, method))} for name in delays}
        return Conclusion(verdicts, curves)

    def _judge_horizon(
        self, comparison: Comparison, steps: int, delays: dict[str, float]
    ) -> Verdict:
        """Check that a slow outlier raises the mean of ‖∇f(x_t)‖² over the first `steps` steps."""
        (method,) = {key.method for key in comparison.results}
        score, checks = partial(mean_square, steps=steps), []
        for slower in (f"{factor:g}×" for factor in self.slower):
            errors = (
                tuned_scores(comparison.runs(f"{speed}, {slower}", method), score)
                for speed in ("slow", "fast")
            )
            checks += check(
                "mean ‖∇f‖², slow / fast outlier", {slower: Estimate.from_ratios(*errors)},
                at_least=MIN_FACTOR, valid=not any(map(isnan, delays.values())),
            )  # fmt: skip
        context = []
        for speed in ("slow", "fast"):
            means = {f"{factor:g}×": delays[f"{speed}, {factor:g}×"] for factor in self.slower}
            context += make_measurements(f"mean delay of the {speed} outlier", means)
        return judge(
            f"over {steps} steps, the error grows with the outlier's delay",
            checks,
            "the ratio is paired by seed, at the best stepsizes",
            source=OURS,  # the paper has only an upper bound that grows
            context=context,
        )

    def _outlier_delay(self, question: dict[str, Any], scenario: str) -> float:
        """Return the mean gradient delay of the worker whose data differ from the others'."""
        (method,) = question["methods"]
        trace = simulate(method, question["times"][scenario], n_workers=10, steps=self.steps)
        outlier = 9 if scenario.startswith("slow") else 0
        from_outlier = trace.jobs.worker[trace.first_steps >= 0] == outlier
        return float(trace.delays[from_outlier].mean()) if from_outlier.any() else nan


def make_outlier_problem(outliers: Iterable[int], n_workers: int, start: str) -> LeastSquares:
    """Return f_i(x) = ‖x − c_i‖²/2 in R⁴, with c_i = (5, 5, 5, 5) for `outliers` and else 0."""
    centers = np.zeros((n_workers, 4))
    centers[list(outliers)] = 5.0
    # f_i is the mean of (a·x − y)²/2 over four samples; a = 2 e_k turns the mean into a sum.
    rows = np.tile(2.0 * np.eye(4), (n_workers, 1))
    x0 = np.array([1.0, 0.0, 1.0, 0.0]) if start == "neutral" else start
    return LeastSquares(rows, 2 * centers.ravel(), n_workers=n_workers, split="contiguous", x0=x0)
