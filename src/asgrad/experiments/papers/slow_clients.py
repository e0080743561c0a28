"""Mean against largest delay on non-IID data: claim (iii) of arXiv 2206.08307."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad.engine.replay import replay
from asgrad.engine.simulation import simulate
from asgrad.errors import check_integer
from asgrad.experiments.papers import koloskova
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.harness.curve_figure import plot_seeds
from asgrad.experiments.papers.harness.final_values import mean_square
from asgrad.experiments.papers.harness.multi_run import MeasuredRuns, MultiRunExperiment
from asgrad.experiments.papers.verdict import (
    MIN_FACTOR,
    OURS,
    PAPER,
    Verdict,
    check,
    judge,
    make_measurements,
)
from asgrad.times import Fixed

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_CLIENTS = 1000
_OUTLIERS = 100
_JOBS = 100
_EVALUATIONS = 200
_NOBODY = "nobody"
_SLOW = {
    "one outlier": range(1),
    "all outliers": range(_OUTLIERS),
    "100 other clients": range(_OUTLIERS, 2 * _OUTLIERS),
}
_DELAYS = {"largest_delay": "outliers' largest delay", "mean_delay": "outliers' mean delay"}
_RULE = "mean of ‖∇f‖² over the run, paired by seed, at the stepsizes of the tuning seeds"


@dataclass(frozen=True)
class ClientCase:
    """One trace: which clients are slow, by which factor, and the seed of the assignment."""

    slow: str
    slowdown: float
    seed: int


ClientRuns = MeasuredRuns[ClientCase]


@dataclass(frozen=True)
class KoloskovaClients(MultiRunExperiment[ClientCase]):
    """Mean versus largest delay of the clients with outlying data, among 1000 clients.

    The objectives are those of `KoloskovaOddData`, with 100 outliers. The server keeps 100 jobs in
    flight, and assigns them uniformly at random.

    Parameters
    ----------
    steps : int
        Number of server steps, at least 1000.
    slower : tuple of float
        Slowdown factors of the slow clients. The claims are checked at the largest.
    stepsizes : tuple of float
        Stepsize grid.
    tuning_seeds, seeds : int
        Numbers of seeds that choose the stepsizes, and of other seeds for the results.
    """

    steps: int = 4000
    slower: tuple[float, ...] = (5.0, 10.0, 20.0)
    stepsizes: tuple[float, ...] = tuple(2.0 ** (-k / 2) for k in range(21, 7, -1))
    tuning_seeds: int = 12
    seeds: int = 12

    name: ClassVar[str] = "koloskova-clients"
    reference: ClassVar[str] = koloskova.PAPER
    case_type: ClassVar[type] = ClientCase
    _setting: ClassVar[str] = (
        "A server keeps 100 jobs in flight on 1000 clients with quadratic objectives, 100 of "
        "which are outliers with another minimum."
    )
    _panels: ClassVar[str] = (
        "Both panels show the same runs: by the largest delay of the clients with outlying data "
        "(left), and by their mean delay (right). The slowdown grows along each line."
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer(type(self).__name__, "steps", self.steps, minimum=_CLIENTS)
        for name in ("slower", "stepsizes"):
            object.__setattr__(self, name, tuple(sorted(set(getattr(self, name)))))

    def cases(self, found: ClientRuns) -> Iterator[ClientCase]:
        """Yield every scenario with every seed, whatever is in `found`."""
        for slow, slowdown in [(_NOBODY, 1.0), *product(_SLOW, self.slower)]:
            for seed in self.seed_range(self.tuning_seeds + self.seeds):
                yield ClientCase(slow, slowdown, seed)

    @property
    def n_cases(self) -> int:
        """Number of traces."""
        return (1 + len(_SLOW) * len(self.slower)) * (self.tuning_seeds + self.seeds)

    def measure(self, case: ClientCase, data: str) -> Iterator[dict[str, Any]]:
        """Yield the error of `case` at each stepsize, and its delays; `data` is unused."""
        seconds = np.ones(_CLIENTS)
        seconds[list(_SLOW.get(case.slow, ()))] = case.slowdown
        method = f"random:concurrency={_JOBS}"
        times = Fixed(tuple(seconds))
        trace = simulate(method, times, n_workers=_CLIENTS, steps=self.steps, seed=case.seed)
        problem = koloskova.make_outlier_problem(range(_OUTLIERS), _CLIENTS, "neutral")
        run = replay(trace, problem, self.stepsizes, evaluations=_EVALUATIONS, threads=1)
        delays = trace.delays[trace.jobs.worker[trace.first_steps >= 0] < _OUTLIERS]
        for stepsize, error in zip(self.stepsizes, mean_square(run), strict=True):
            yield {
                "time": trace.summary.end_time,
                "stepsize": stepsize,
                "error": np.inf if np.isnan(error) else error,
                "mean_delay": delays.mean() if delays.size else np.nan,
                "largest_delay": float(delays.max()) if delays.size else np.nan,
            }

    def judge(self, found: ClientRuns) -> list[Verdict]:
        """Check in the runs `found` which slow clients raise the error."""
        one, outliers, others = _SLOW
        largest = "on non-IID data, the largest delay alone matters little"
        mean = "the mean delay of the clients with outlying data raises the error"
        control = "as many slow clients with typical data do not raise the error"
        return [
            self._judge_slow(found, one, largest, PAPER, at_most=MIN_FACTOR),
            # The paper has only an upper bound that grows.
            self._judge_slow(found, outliers, mean, OURS, at_least=MIN_FACTOR),
            self._judge_slow(found, others, control, OURS, at_most=MIN_FACTOR),
        ]

    def draw(self, found: ClientRuns) -> Figure:
        """Return the error of the runs `found` by the outliers' largest and mean delay."""
        from asgrad._display.paper_figure import PaperFigure

        figure = PaperFigure(figsize=(9.0, 4.0), layout="constrained")
        panels = figure.subplots(1, len(_DELAYS), sharey=True)
        baseline = self._get_tuned(found, _NOBODY, 1.0)
        for slow, marker in zip(_SLOW, "os^", strict=True):
            points = [baseline, *(self._get_tuned(found, slow, factor) for factor in self.slower)]
            errors = np.transpose([point["error"] / baseline["error"] for point in points])
            for axes, column in zip(panels, _DELAYS, strict=True):
                delays = [np.median(point[column]) for point in points]
                plot_seeds(axes, delays, errors, marker=marker, markersize=4, label=f"{slow} slow")
        for axes, label in zip(panels, _DELAYS.values(), strict=True):
            axes.set_xlabel(f"{label} (steps)")
            axes.grid(alpha=0.25)
        panels[0].set_ylabel("error, relative to equal speeds")
        panels[0].legend(fontsize=9)
        return figure

    def _get_tuned(self, found: ClientRuns, slow: str, slowdown: float) -> dict[str, np.ndarray]:
        """Return each measurement by reported seed, at the stepsize of the tuning seeds."""
        seeds = self.seed_range(self.tuning_seeds + self.seeds)
        runs = [found.measured[ClientCase(slow, slowdown, seed)] for seed in seeds]
        best = np.mean([run["error"] for run in runs[: self.tuning_seeds]], axis=0).argmin()
        reported = runs[self.tuning_seeds :]
        return {name: np.array([run[name][best] for run in reported]) for name in runs[0]}

    def _judge_slow(
        self, found: ClientRuns, slow: str, claim: str, source: str, **limits: Any
    ) -> Verdict:
        """Check the error with the clients `slow` at their slowest, against `check`'s `limits`."""
        baseline = self._get_tuned(found, _NOBODY, 1.0)
        slowest = self._get_tuned(found, slow, self.slower[-1])
        ratios = {name: Estimate.from_ratios(slowest[name], baseline[name]) for name in baseline}
        valid = all(run["stepsize"][0] in self.stepsizes[1:-1] for run in (baseline, slowest))
        if source == PAPER:  # an unchanged error says nothing unless the largest delay grew
            valid &= ratios["largest_delay"].value >= MIN_FACTOR
        checks = check(f"error, {slow} slow / none", ratios["error"], valid=valid, **limits)
        context = []
        for column, label in _DELAYS.items():
            context += make_measurements(f"growth of the {label}", ratios[column])
        return judge(claim, checks, _RULE, source=source, context=context)
