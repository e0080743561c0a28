"""Results of experiments that tune several methods (systems): verdicts, table and figure."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.harness.curve_figure import plot_seeds
from asgrad.experiments.papers.harness.multi_run import RunMetrics
from asgrad.experiments.papers.verdict import (
    LOSS_FACTOR,
    MIN_FACTOR,
    MIN_SPEEDUP,
    OURS,
    Check,
    Verdict,
    check,
    judge,
)
from asgrad.experiments.statistics import time_above, trailing_median

if TYPE_CHECKING:
    from matplotlib.figure import Figure

FINAL_RULE = "medians over the last fifth of each run, at the tuned stepsizes and paired by seed"
_ACCURACY_POINTS = 1.0  # largest loss of test accuracy that counts as equal, in percentage points
_TARGET_FACTOR = 1.1  # the target lies this far above the baseline's final loss
_LEARNED = 0.9  # a run has learned if it ends below this fraction of the initial loss


@dataclass(frozen=True)
class SystemOutcome:
    """Result of one system in one scenario.

    Attributes
    ----------
    stepsize : float
        The tuned stepsize.
    search : dict
        The highest loss among the tuning seeds that were run, by ascending stepsize.
    runs, thread_runs : list of RunMetrics
        The final runs in virtual time and on real threads, one per seed.
    """

    stepsize: float
    search: dict[float, float]
    runs: list[RunMetrics]
    thread_runs: list[RunMetrics]

    @property
    def losses(self) -> np.ndarray:
        """The final training loss of each seed."""
        return np.array([trailing_median(run["loss"]) for run in self.runs])

    @property
    def loss(self) -> float:
        """The median final training loss."""
        return float(np.median(self.losses))

    @property
    def accuracies(self) -> np.ndarray:
        """The final test accuracy of each seed, in percent."""
        return np.array(
            [100 * trailing_median(np.nan_to_num(run["accuracy"])) for run in self.runs]
        )

    @property
    def is_tuned(self) -> bool:
        """Whether the best stepsize lies inside the grid."""
        return min(self.search) < self.stepsize < max(self.search)

    @property
    def has_learned(self) -> bool:
        """Whether the final loss is clearly below the initial one."""
        return bool(self.loss < _LEARNED * min(run["loss"][0] for run in self.runs))

    def curve(self, name: str) -> np.ndarray:
        """Return the median of the measurement `name` over the seeds, at each evaluation."""
        values = np.array([run[name] for run in self.runs], float)
        return np.asarray(np.median(np.where(np.isnan(values), np.inf, values), axis=0))

    def times_to(self, targets: np.ndarray) -> np.ndarray:
        """Return the time that each seed's loss spends above its target; ∞ if it ends above."""
        times = [
            time_above(run["loss"], run["time"], target)
            for run, target in zip(self.runs, targets, strict=True)
        ]
        return np.where((self.losses <= targets) & np.isfinite(targets), times, np.inf)


@dataclass(frozen=True)
class SystemOutcomes:
    """Results of an experiment, with the checks that its claims use.

    Each quantity is computed per seed, and its interval decides. A scenario is inconclusive if
    neither system learned, or if a tuned stepsize is at the edge of its grid.

    Attributes
    ----------
    by_scenario : dict
        The outcomes by scenario and system.
    axis : {"step", "time"}
        The quantity that is equal at the end of all runs.
    """

    by_scenario: dict[str, dict[str, SystemOutcome]]
    axis: str

    def check_matches(
        self, claim: str, system: str, baseline: str, paper: str = "", source: str = OURS
    ) -> Verdict:
        """Check that a system ends with the loss and accuracy of a baseline, or better.

        Parameters
        ----------
        claim : str
            The statement that is checked.
        system, baseline : str
            Labels of the two systems.
        paper : str
            The paper's change in accuracy, if known.
        source : {"paper", "ours"}
            Whether the paper makes the claim.
        """
        checks = self.check_losses(system, baseline, at_most=LOSS_FACTOR)
        checks += self.check_accuracies(system, baseline, paper)
        return judge(claim, checks, FINAL_RULE, source=source)

    def check_accuracies(self, system: str, baseline: str, paper: str = "") -> list[Check]:
        """Check that `system` keeps the accuracy of `baseline`; `paper` is the reported change."""
        return self._check(
            "change in accuracy, points", system, baseline,
            lambda new, base: Estimate.from_seeds(new.accuracies - base.accuracies),
            at_least=-_ACCURACY_POINTS, axis=self.axis, paper=paper,
        )  # fmt: skip

    def check_lower(self, claim: str, system: str, baseline: str, source: str = OURS) -> Verdict:
        """Check the `claim` of `source` that `system` ends clearly lower than `baseline`."""
        checks = self.check_losses(baseline, system, at_least=LOSS_FACTOR)
        return judge(claim, checks, FINAL_RULE, source=source)

    def check_faster(
        self, claim: str, system: str, baseline: str, paper: str = "", source: str = OURS
    ) -> Verdict:
        """Check that a system reaches a target near a baseline's final loss clearly sooner.

        See `check_matches` for the parameters; `paper` is the paper's speedup.
        """
        checks = self._check(
            f"time above the target, {baseline} / {system}", system, baseline, _speedup,
            at_least=MIN_SPEEDUP, axis="time", paper=paper,
        )  # fmt: skip
        rule = (
            f"the virtual time that the loss spends above {_TARGET_FACTOR:g} times the baseline's "
            "final loss, at the tuned stepsizes and paired by seed"
        )
        return judge(claim, checks, rule, source=source)

    def check_losses(self, high: str, low: str, **limits: float) -> list[Check]:
        """Check the ratio of the final losses of two systems against the `limits` of `check`."""
        return self._check(
            f"loss, {high} / {low}", high, low,
            lambda first, second: Estimate.from_ratios(first.losses, second.losses),
            axis=self.axis, **limits,
        )  # fmt: skip

    def check_threads(self) -> list[Verdict]:
        """Check that the tuned stepsizes work on real threads, if any were used."""
        checks = []
        for scenario, systems in self.by_scenario.items():
            for system, outcome in systems.items():
                if losses := [trailing_median(run["loss"]) for run in outcome.thread_runs]:
                    ratio = {scenario: Estimate.from_ratios(losses, outcome.losses)}
                    quantity = f"loss, threads / virtual, {system}"
                    checks += check(quantity, ratio, at_most=MIN_FACTOR, valid=outcome.has_learned)
        claim, rule = "the tuned stepsizes work on real threads", "final losses after as many steps"
        return [judge(claim, checks, rule, source=OURS)] if checks else []

    def table(self) -> list[dict[str, Any]]:
        """Return one row per scenario and system, with medians over the final seeds."""
        return [
            {"system": system}
            | ({"scenario": scenario} if scenario else {})
            | {
                "stepsize": outcome.stepsize,
                "steps": outcome.curve("step")[-1],
                "virtual seconds": outcome.curve("time")[-1],
                "loss": outcome.loss,
                "lowest": float(outcome.losses.min()),
                "highest": float(outcome.losses.max()),
                "accuracy, %": float(np.median(outcome.accuracies)),
            }
            for scenario, systems in self.by_scenario.items()
            for system, outcome in systems.items()
        ]

    def _check(
        self,
        quantity: str,
        system: str,
        baseline: str,
        measure: Callable[[SystemOutcome, SystemOutcome], Estimate],
        **options: Any,
    ) -> list[Check]:
        """Check what `measure` gives for two systems in each scenario, with `check`'s `options`."""
        estimates, valid = {}, {}
        for scenario, systems in self.by_scenario.items():
            pair = systems[system], systems[baseline]
            estimates[scenario] = measure(*pair)
            valid[scenario] = all(o.is_tuned for o in pair) and any(o.has_learned for o in pair)
        return check(quantity, estimates, valid=valid, **options)


def _speedup(system: SystemOutcome, baseline: SystemOutcome) -> Estimate:
    """Return how many times sooner `system` than `baseline` nears the baseline's final loss."""
    targets = _TARGET_FACTOR * baseline.losses
    ends = ([run["time"][-1] for run in outcome.runs] for outcome in (baseline, system))
    return Estimate.from_times(baseline.times_to(targets), system.times_to(targets), *ends)


def draw_outcomes(outcomes: SystemOutcomes, plotted: str) -> Figure:
    """Return a figure with one row per scenario: the loss curves, and the stepsize search.

    Parameters
    ----------
    outcomes : SystemOutcomes
        The results.
    plotted : {"step", "time"}
        Horizontal axis of the curves.
    """
    from matplotlib.ticker import LogLocator, NullFormatter

    from asgrad._display.paper_figure import PaperFigure

    n_rows = len(outcomes.by_scenario)
    figure = PaperFigure(figsize=(8.5, 1.0 + 2.7 * n_rows), layout="constrained")
    panels = figure.subplots(n_rows, 2, sharey="row", squeeze=False)
    for row, (scenario, systems) in enumerate(outcomes.by_scenario.items()):
        curves, search = panels[row]
        for index, (system, outcome) in enumerate(systems.items()):
            style = {"color": f"C{index - 1}" if index else "black", "linewidth": 1.3}
            seeds = [run["loss"] for run in outcome.runs]
            plot_seeds(curves, outcome.curve(plotted), seeds, label=system, **style)
            losses = np.minimum(list(outcome.search.values()), 1e3)  # divergence leaves the panel
            search.plot(list(outcome.search), losses, marker=".", **style)
            search.plot(outcome.stepsize, outcome.search[outcome.stepsize], "o", **style)
        if finals := [o.loss for o in systems.values() if 0 < o.loss < math.inf]:
            curves.set(
                yscale="log", ylim=(0.85 * min(finals), max(2.5 * min(finals), 1.3 * max(finals)))
            )
            curves.yaxis.set_major_locator(LogLocator(subs=(1, 1.5, 2, 3, 4, 5, 7)))
            curves.yaxis.set_major_formatter("{x:g}")
            curves.yaxis.set_minor_formatter(NullFormatter())
        xlabel = "virtual time (s)" if plotted == "time" else "step"
        curves.set(xlabel=xlabel, ylabel="training loss", title=scenario, xlim=(0, None))
        search.set(xlabel="stepsize", xscale="log", title=scenario)
        is_narrow = search.dataLim.x1 < 200 * search.dataLim.x0
        search.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if is_narrow else (1,)))
        search.xaxis.set_major_formatter("{x:g}")
        search.xaxis.set_minor_formatter(NullFormatter())
        for axes in (curves, search):
            axes.grid(alpha=0.25)
    lines = panels[0, 0].get_legend_handles_labels()
    figure.legend(*lines, loc="outside lower center", ncols=min(len(lines[0]), 4), fontsize=9)
    return figure
