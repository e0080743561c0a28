"""Convergence rates on random quadratics, from the exact expectation over the gradient noise."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad.engine.simulation import simulate
from asgrad.errors import check_integer
from asgrad.experiments.papers import asgrad, koloskova
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.harness.multi_run import MeasuredRuns, MultiRunExperiment
from asgrad.experiments.papers.harness.power_laws import PowerLaw, draw_power_laws
from asgrad.experiments.papers.verdict import (
    MIN_FACTOR,
    OURS,
    PAPER,
    Verdict,
    check,
    judge,
    make_measurements,
)
from asgrad.problems import Quadratic
from asgrad.theory import expected_error
from asgrad.times import Fixed
from asgrad.trace import Trace

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_WORKERS = 10
_SPECTRUM = np.linspace(0.1, 1.0, 10)
_TOLERANCE = 0.1  # of a fitted exponent
_RULE = "exponents are fitted for each seed, with the best constant stepsize at each point"


@dataclass(frozen=True)
class Series:
    """One curve of an experiment. The seed draws the problem and the trace."""

    name: str
    seed: int


SeriesRuns = MeasuredRuns[Series]


@dataclass(frozen=True)
class _ExactExperiment(MultiRunExperiment[Series]):
    """Experiment whose runs are curves. Their column "time" holds the independent variable."""

    seeds: int = 12

    case_type: ClassVar[type] = Series
    series: ClassVar[tuple[str, ...]]

    def cases(self, found: SeriesRuns) -> Iterator[Series]:
        """Yield every curve with every seed, whatever is in `found`."""
        return (Series(*pair) for pair in product(self.series, self.seed_range(self.seeds)))

    @property
    def n_cases(self) -> int:
        """Number of curves."""
        return len(self.series) * self.seeds


def _get_law(found: SeriesRuns, name: str, column: str, *reference: float) -> PowerLaw:
    runs = found.of(name=name)
    return PowerLaw(runs[0]["time"], np.array([run[column] for run in runs]), reference)


def _compute_errors(trace: Trace, problem: Quadratic, n_stepsizes: int) -> tuple[Any, Any]:
    """Return E‖∇f(x_t)‖² and its mean over 0, …, t, with one column per stepsize 2^(−k/2)."""
    stepsizes = 2.0 ** (-np.arange(n_stepsizes) / 2)
    squares = expected_error(trace, problem, stepsizes).squared_gradient_norm
    with np.errstate(over="ignore"):
        return squares, squares.cumsum(axis=0) / np.arange(1, len(squares) + 1)[:, None]


_ASSIGNMENTS = {  # method, noise, heterogeneity and the exponent of T in Table 1
    "pure, with noise": ("pure", 1.0, 0.0, -1 / 2),
    "random, non-IID": ("random", 0.0, 1.0, -1 / 2),
    "shuffled, non-IID": ("shuffled", 0.0, 1.0, -2 / 3),
    "pure, non-IID": ("pure", 0.0, 1.0, 0.0),
}
_FLOOR = "pure"


@dataclass(frozen=True)
class AsgradAssignment(_ExactExperiment):
    """Rates of pure, random and shuffled assignment, and the error floor of pure assignment.

    Parameters
    ----------
    seeds : int
        Number of seeds.
    steps : int
        Largest horizon T, at least 16. The smallest is T/16.
    """

    steps: int = 65_536

    name: ClassVar[str] = "asgrad-assignment"
    reference: ClassVar[str] = f"{asgrad.PAPER}, Table 1"
    series: ClassVar[tuple[str, ...]] = (*_ASSIGNMENTS, _FLOOR)
    _setting: ClassVar[str] = (
        "Ten workers of different speeds minimize quadratics with noise or with heterogeneity ζ², "
        "and the expected error over T steps is computed exactly."
    )
    _panels: ClassVar[str] = (
        "Left: error by run length. Right: the error floor of pure assignment by heterogeneity "
        "ζ². Each point has a tuned stepsize; dotted lines have the theoretical slopes."
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer(type(self).__name__, "steps", self.steps, minimum=16)

    def measure(self, case: Series, data: str) -> Iterator[dict[str, Any]]:
        """Yield the tuned mean error of `case` by horizon, or by ζ²; `data` is unused."""
        method, noise, spread, _ = _ASSIGNMENTS.get(case.name, ("pure", 0.0, 1.0, 0.0))
        trace = simulate(method, "linear", n_workers=_WORKERS, steps=self.steps, seed=case.seed)

        def get_means(scale: float) -> Any:
            problem = Quadratic(
                _SPECTRUM,
                n_workers=_WORKERS,
                heterogeneity=scale * spread,
                noise=noise,
                seed=case.seed,
            )
            return _compute_errors(trace, problem, 26)[1]

        if case.name == _FLOOR:  # ζ² is proportional to the square of the scale
            return ({"time": s**2, "error": get_means(s)[-2].min()} for s in (0.5, 1.0, 2.0, 4.0))
        means, horizons = get_means(1.0), (self.steps >> k for k in range(4, -1, -1))
        return ({"time": float(t), "error": means[t - 1].min()} for t in horizons)

    def judge(self, found: SeriesRuns) -> list[Verdict]:
        """Compare the exponents of the runs `found` with those of the paper's Table 1."""
        *rates, (_, stalled) = self._get_laws(found).items()
        verdicts = []
        for name, law in rates:
            (predicted,) = law.reference
            options: dict[str, Any] = {
                "at_most": predicted + _TOLERANCE,
                "paper": f"{predicted:.2f}",
            }
            checks = check("exponent of T", law.exponent, **options)
            method, setting = name.split(", ")
            claim = f"{method} assignment attains its rate ({setting})"
            verdicts.append(judge(claim, checks, _RULE, source=PAPER))
        floor = _get_law(found, _FLOOR, "error").exponent
        checks = check("exponent of T", stalled.exponent, at_least=-_TOLERANCE, paper="0")
        checks += check("exponent of ζ²", floor, at_least=0.9, at_most=1.1, paper="1")
        claim = "pure assignment has an error floor proportional to the heterogeneity ζ²"
        return [*verdicts, judge(claim, checks, _RULE, source=PAPER)]

    def draw(self, found: SeriesRuns) -> Figure:
        """Return the errors of the runs `found` by horizon, and the floor by heterogeneity."""
        ylabel, floor = "mean of E‖∇f(x_t)‖² over t < T", _get_law(found, _FLOOR, "error", 1.0)
        return draw_power_laws([
            ("steps T", ylabel, self._get_laws(found)),
            ("ζ², relative to the left panel", ylabel, {_FLOOR: floor}),
        ])  # fmt: skip

    def _get_laws(self, found: SeriesRuns) -> dict[str, PowerLaw]:
        return {name: _get_law(found, name, "error", row[-1]) for name, row in _ASSIGNMENTS.items()}


@dataclass(frozen=True)
class KoloskovaExponent(_ExactExperiment):
    """Steps to a target against the largest delay, at a fixed mean delay and a tuned stepsize.

    Parameters
    ----------
    seeds : int
        Number of seeds.
    steps : int
        Number of server steps.
    slower : tuple of int
        Slowdown factors of the tenth worker relative to the other nine.
    goal : float
        Target of ‖∇f‖², relative to its initial value: for the mean over the run, and squared for
        the last model.
    """

    steps: int = 60_000
    slower: tuple[int, ...] = (10, 30, 100, 300, 1000)
    goal: float = 1e-3

    name: ClassVar[str] = "koloskova-exponent"
    reference: ClassVar[str] = koloskova.PAPER
    series: ClassVar[tuple[str, ...]] = ("pure",)
    _setting: ClassVar[str] = (
        "Ten workers minimize a quadratic without noise, and one straggler raises the largest "
        "delay τ_max at a fixed mean delay τ_avg."
    )
    _panels: ClassVar[str] = (
        "Steps by largest delay, with a tuned stepsize at each point. Dotted lines have the "
        "slopes ½ and 1."
    )

    def measure(self, case: Series, data: str) -> Iterator[dict[str, Any]]:
        """Yield the steps after which `case` stays at each target, by τ_max; `data` is unused."""
        problem = Quadratic(_SPECTRUM, n_workers=_WORKERS, seed=case.seed)
        for slower in sorted(set(self.slower)):
            times = Fixed((1.0,) * (_WORKERS - 1) + (slower,))
            trace = simulate(case.name, times, n_workers=_WORKERS, steps=self.steps)
            squares, means = _compute_errors(trace, problem, 20)
            yield {
                "time": float(trace.summary.tau_max),
                "mean_delay": trace.summary.tau_avg,
                "mean": _count_steps(means, self.goal),
                "last": _count_steps(squares, self.goal**2),
            }

    def judge(self, found: SeriesRuns) -> list[Verdict]:
        """Compare the exponents of τ_max in the runs `found` with ½ and 1."""
        mean, last = (law.exponent for law in self._get_laws(found).values())
        delays = found.of()[0]["mean_delay"]
        context = make_measurements("τ_avg", f"{delays.min():.1f} to {delays.max():.1f}")
        quantity, paper = "exponent of τ_max", "½, not 1"
        claim = "the steps until the mean error reaches a target grow at most like √τ_max"
        # Steps that do not grow at all satisfy a bound with either exponent.
        grows = bool(mean.is_within(at_least=_TOLERANCE))
        checks = check(quantity, mean, at_most=0.5 + _TOLERANCE, paper=paper, valid=grows)
        return [
            judge(claim, checks, _RULE, source=PAPER, context=context),
            judge(
                "the steps until the last model stays at a target grow at most like √τ_max",
                check(quantity, last, at_most=0.5 + _TOLERANCE), _RULE, source=OURS,
            ),
        ]  # fmt: skip

    def draw(self, found: SeriesRuns) -> Figure:
        """Return the steps to the targets in the runs `found`, beside the exponents ½ and 1."""
        return draw_power_laws([("τ_max", "steps to the target", self._get_laws(found))])

    def _get_laws(self, found: SeriesRuns) -> dict[str, PowerLaw]:
        return {
            "mean over the run": _get_law(found, "pure", "mean"),
            "last model": _get_law(found, "pure", "last", 0.5, 1.0),
        }


_NOISES = {"without noise": 0.0, "with noise": 0.1}
_STALE = ("shrink", "drop", "scale")


@dataclass(frozen=True)
class KoloskovaProfiles(_ExactExperiment):
    """Speed-up of delay-adaptive over minibatch SGD on random profiles of worker speeds.

    A profile has 4 to `workers` workers with fixed job times. They are log-normal with a spread of
    0.01 to 1, and then some workers become 1 to 10 times faster. The spread, the number of fast
    workers and their factor are log-uniform.

    All profiles share one quadratic with the eigenvalues 0.1 and 1. Each method is tuned on each
    profile: on 12 powers of 2, and then on 15 stepsizes with the ratio 2^(1/8).

    Parameters
    ----------
    seeds : int
        Number of profiles.
    steps : int
        Number of gradients per run.
    workers : int
        Largest number of workers, at least 4.
    """

    seeds: int = 60
    steps: int = 4000
    workers: int = 16

    name: ClassVar[str] = "koloskova-profiles"
    reference: ClassVar[str] = koloskova.PAPER
    series: ClassVar[tuple[str, ...]] = tuple(_NOISES)
    note: ClassVar[str] = (
        "the worst speed-up varies with the seed and falls with more workers, so these verdicts do "
        "not extend to other profiles; koloskova-workers tests the paper's claim"
    )
    _setting: ClassVar[str] = (
        "Up to {workers} workers with random speeds minimize a quadratic, and the time until the "
        "expected error stays below a target is computed exactly."
    )
    _panels: ClassVar[str] = (
        "Each point is one profile of worker speeds with one rule. Below the solid line, minibatch "
        "SGD is faster. Below the dotted line, it is faster by more than a factor of 1.25."
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer(type(self).__name__, "workers", self.workers, minimum=4)

    def measure(self, case: Series, data: str) -> Iterator[dict[str, Any]]:
        """Yield the ratio of throughputs and each rule's speedup for `case`; `data` is unused."""
        rng = np.random.default_rng(case.seed)
        n = int(rng.integers(4, self.workers + 1))
        spread, n_fast, faster = np.array([0.01, n, 10.0]) ** rng.random(3)
        seconds = rng.lognormal(0.0, spread, n)
        seconds[: int(n_fast)] /= faster
        problem = _make_quadratic(n, _NOISES[case.name])

        def get_time(method: str, steps: int) -> float:
            trace = simulate(method, Fixed(tuple(seconds)), n_workers=n, steps=max(steps, 1))
            return _tune_time(trace, problem)

        sync = get_time("sync", self.steps // n)
        speedups = {rule: sync / get_time(f"pure+koloskova:{rule}", self.steps) for rule in _STALE}
        yield {"time": seconds.max() * np.mean(1 / seconds), **speedups}

    def judge(self, found: SeriesRuns) -> list[Verdict]:
        """Check the worst speedup of each rule in the runs `found`."""
        return [_judge_speedups(found, rule) for rule in _STALE]

    def draw(self, found: SeriesRuns) -> Figure:
        """Return the speedups in the runs `found` by the ratio of the throughputs."""
        from asgrad._display.paper_figure import PaperFigure

        figure = PaperFigure(figsize=(9.0, 4.0), layout="constrained")
        for axes, name in zip(figure.subplots(1, 2, sharey=True), _NOISES, strict=True):
            for rule, marker in zip(_STALE, "ox+", strict=True):
                points = (_get_law(found, name, column).y for column in ("time", rule))
                axes.loglog(*points, marker, base=2, fillstyle="none", label=f"stale={rule}")
            axes.axhline(1, color="gray", linewidth=1)
            axes.axhline(1 / MIN_FACTOR, color="gray", linewidth=1, linestyle=":")
            axes.set(title=name, xlabel="gradients per second, asynchronous / minibatch")
            axes.xaxis.set_major_formatter("{x:g}")
            axes.yaxis.set_major_formatter("{x:g}")
            axes.legend(fontsize=9, loc="upper left")
        figure.axes[0].set_ylabel("speedup over minibatch SGD")
        return figure


def _judge_speedups(found: SeriesRuns, rule: str) -> Verdict:
    """Return the verdict on the worst speedup of `koloskova:rule`."""
    worst, valid, medians, lost = {}, {}, {}, {}
    for name in _NOISES:
        speedups = _get_law(found, name, rule).y[:, 0]
        known = speedups[(speedups > 0) & (speedups < np.inf)]  # both methods reached the target
        worst[name] = Estimate.exact(min(known, default=np.nan))
        # An unknown speedup can hide a counterexample, but cannot undo one.
        valid[name] = known.size == speedups.size or bool((known < 1 / MIN_FACTOR).any())
        medians[name] = float(np.median(speedups))
        lost[name] = float(np.mean(speedups < 1))
    checks = check("worst speedup", worst, at_least=1 / MIN_FACTOR, axis="time", valid=valid)
    context = make_measurements("median speedup", medians)
    context += make_measurements("share of profiles that minibatch SGD wins", lost)
    claim = f"with stale={rule}, on the profiles that were run, {koloskova.MINIBATCH_CLAIM}"
    text = "time until E‖∇f‖² stays below 0.001 of its initial value, at the best stepsizes"
    return judge(claim, checks, text, source=OURS, context=context)


def _make_quadratic(n_workers: int, noise: float) -> Quadratic:
    """Return a quadratic whose initial gradient is 1 along both eigenvectors.

    The random linear term depends on `n_workers`; with this start, it only shifts the problem.
    """
    drawn = Quadratic([0.1, 1.0], n_workers=n_workers)
    gradient = np.linalg.eigh(drawn.matrix)[1].sum(axis=1)
    x0 = np.linalg.solve(drawn.matrix, drawn.vectors[0] + gradient)
    return Quadratic(drawn.spectrum, n_workers=n_workers, noise=noise, x0=x0)


def _tune_time(trace: Trace, problem: Quadratic) -> float:
    """Return the time to 0.001 of the initial error, on a grid of powers of 2 and a finer one."""
    grid = 2.0 ** np.arange(1, -11, -1)
    for _ in range(2):
        errors = expected_error(trace, problem, grid).squared_gradient_norm
        steps = [_count_steps(column[:, None], 1e-3) for column in errors.T]
        grid = grid[np.argmin(steps)] * 2.0 ** (np.arange(-7, 8) / 8)
    return float(trace.step_times[int(min(steps)) - 1]) if min(steps) < np.inf else np.inf


def _count_steps(errors: np.ndarray, goal: float) -> float:
    """Return the fewest steps from which a column stays below `goal` times its first value.

    It must stay there for at least half of the run. The result is infinite if no column does.
    """
    is_above = ~(errors <= goal * errors[0])
    steps = (len(errors) - is_above[::-1].argmax(axis=0)).min()
    return float(steps) if 2 * steps <= len(errors) else np.inf
