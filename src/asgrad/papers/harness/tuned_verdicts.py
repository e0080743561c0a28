"""Results of experiments that tune several methods (systems): verdicts, table and figure."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad.papers.harness.final_values import MIN_FACTOR
from asgrad.papers.harness.multi_run import RunMetrics
from asgrad.papers.verdict import Measurement, Verdict, all_hold, make_measurements, make_verdict

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Losses on Fashion-MNIST level off far above 0, so `MIN_FACTOR` would hide several points of
# accuracy.
LOSS_FACTOR = 1.05
"""Smallest ratio of final losses that counts as a difference."""
_ACCURACY_POINTS = 1.0  # largest loss of test accuracy that counts as equal, in percentage points
_SPEEDUP = 1.2
_TARGET_FACTOR = 1.1  # the target lies this far above the baseline's final loss
_LEARNED = 0.9  # a run has learned if it ends below this fraction of the initial loss


def final_value(values: np.ndarray, window: float = 0.2) -> float:
    """Return the median of the last fraction `window` of `values`, with NaN as infinity."""
    last = values[-max(1, int(window * values.size)) :]
    return float(np.median(np.where(np.isnan(last), np.inf, last)))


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
    def losses(self) -> list[float]:
        """The final training loss of each seed."""
        return [final_value(run["loss"]) for run in self.runs]

    @property
    def loss(self) -> float:
        """The median final training loss."""
        return float(np.median(self.losses))

    @property
    def accuracy(self) -> float:
        """The median final test accuracy, in percent."""
        return 100 * float(np.median([final_value(run["accuracy"]) for run in self.runs]))

    @property
    def spread(self) -> float:
        """The final loss of the worst seed divided by the median over the seeds."""
        return max(self.losses) / self.loss

    @property
    def is_reliable(self) -> bool:
        """Whether the tuned stepsize lies inside the grid and is stable on the final seeds."""
        return min(self.search) < self.stepsize < max(self.search) and self.spread <= MIN_FACTOR

    @property
    def has_learned(self) -> bool:
        """Whether the final loss is clearly below the initial one."""
        return bool(self.loss < _LEARNED * min(run["loss"][0] for run in self.runs))

    def curve(self, name: str) -> np.ndarray:
        """Return the median of the measurement `name` over the seeds, at each evaluation."""
        values = np.array([run[name] for run in self.runs], float)
        return np.asarray(np.median(np.where(np.isnan(values), np.inf, values), axis=0))

    def time_to(self, target: float) -> float:
        """Return the time that the median loss spends above `target`; infinity if it ends above.

        For a falling curve this is the time to target. Unlike the first or the last crossing, it
        changes by at most one evaluation interval for each dip or spike of a noisy curve.
        """
        if not self.loss <= target:
            return math.inf
        return float(np.interp(target, np.sort(self.curve("loss")), self.curve("time")[::-1]))


@dataclass(frozen=True)
class SystemOutcomes:
    """Results of an experiment, with the checks that its claims use.

    A claim is reproduced if its rule holds in every scenario, and partly if it holds in some. A
    scenario is inconclusive if neither system learned, or if a tuned stepsize is unstable or at the
    edge of its grid.

    Attributes
    ----------
    by_scenario : dict
        The outcomes by scenario and system.
    axis : {"step", "time"}
        The quantity that is equal at the end of all runs.
    """

    by_scenario: dict[str, dict[str, SystemOutcome]]
    axis: str

    def check_matches(self, claim: str, system: str, baseline: str, paper: str = "") -> Verdict:
        """Check that a system ends with the loss and accuracy of a baseline, or better.

        Parameters
        ----------
        claim : str
            The statement that is checked.
        system, baseline : str
            Labels of the two systems.
        paper : str
            The paper's change in accuracy, if known.
        """
        ratios = self.compare(system, baseline, lambda new, base: new.loss / base.loss)
        gains = self.compare(system, baseline, lambda new, base: new.accuracy - base.accuracy)
        points = {scenario: f"{gain:+.1f}" for scenario, gain in gains.items()}
        return self._judge(
            claim,
            make_measurements(f"loss, {system} / {baseline}", ratios)
            + make_measurements("change in accuracy, points", points, paper),
            f"the ratio of the final losses is at most {LOSS_FACTOR:g} and the test accuracy falls "
            f"by at most {_ACCURACY_POINTS:g} point",
            self.decide(
                system,
                baseline,
                lambda s: ratios[s] <= LOSS_FACTOR and gains[s] >= -_ACCURACY_POINTS,
            ),
            self.axis,
        )

    def check_lower(self, claim: str, system: str, baseline: str) -> Verdict:
        """Check the `claim` that `system` ends with a clearly lower loss than `baseline`."""
        ratios = self.compare(system, baseline, lambda new, base: base.loss / new.loss)
        return self._judge(
            claim,
            make_measurements(f"loss, {baseline} / {system}", ratios),
            f"the ratio of the final losses is at least {LOSS_FACTOR:g}",
            self.decide(system, baseline, lambda scenario: ratios[scenario] >= LOSS_FACTOR),
            self.axis,
        )

    def check_faster(self, claim: str, system: str, baseline: str, paper: str = "") -> Verdict:
        """Check that a system reaches a target near a baseline's final loss clearly sooner.

        Parameters
        ----------
        claim : str
            The statement that is checked.
        system, baseline : str
            Labels of the two systems.
        paper : str
            The paper's speedup, if known.
        """
        speedups = self.compare(system, baseline, _speedup)
        texts = {scenario: value or "target missed" for scenario, value in speedups.items()}
        return self._judge(
            claim,
            make_measurements(f"time to target, {baseline} / {system}", texts, paper),
            f"the virtual time that the loss spends above {_TARGET_FACTOR:g} times the "
            f"baseline's final loss is shorter by a factor of at least {_SPEEDUP:g}",
            self.decide(system, baseline, lambda scenario: speedups[scenario] >= _SPEEDUP),
            "time",
        )

    def check_stability(self) -> list[Verdict]:
        """Check the tuned stepsizes on the final seeds, and on real threads if any were used."""
        spreads: dict[str, float] = {}
        on_threads: dict[str, dict[str, float]] = {}
        for scenario, systems in self.by_scenario.items():
            spreads[scenario] = float(np.max([outcome.spread for outcome in systems.values()]))
            for system, outcome in systems.items():
                if outcome.thread_runs:
                    loss = np.median([final_value(run["loss"]) for run in outcome.thread_runs])
                    on_threads.setdefault(system, {})[scenario] = float(loss) / outcome.loss
        learned = any(o.has_learned for group in self.by_scenario.values() for o in group.values())

        def judge(claim: str, values: dict[str, dict[str, float]], rule: str) -> Verdict:
            return self._judge(
                claim,
                [item for name in values for item in make_measurements(name, values[name])],
                f"{rule} is at most {MIN_FACTOR:g} for every system",
                [r <= MIN_FACTOR if learned else None for v in values.values() for r in v.values()],
                "step",
            )

        stable = judge(
            "the tuned stepsizes are stable on new seeds",
            {"loss, worst seed / median": spreads},
            "the ratio of the worst seed's final loss to the median",
        )
        transfers = judge(
            "the tuned stepsizes work on real threads",
            {f"loss, threads / virtual, {name}": ratios for name, ratios in on_threads.items()},
            "the ratio of the median final losses after as many steps",
        )
        return [stable, transfers] if on_threads else [stable]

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
                "lowest": min(outcome.losses),
                "highest": max(outcome.losses),
                "accuracy, %": outcome.accuracy,
            }
            for scenario, systems in self.by_scenario.items()
            for system, outcome in systems.items()
        ]

    def compare(
        self, system: str, baseline: str, measure: Callable[[SystemOutcome, SystemOutcome], float]
    ) -> dict[str, float]:
        """Apply `measure` to the results of the methods `system` and `baseline`, by scenario."""
        return {name: measure(s[system], s[baseline]) for name, s in self.by_scenario.items()}

    def decide(self, system: str, baseline: str, holds: Callable[[str], bool]) -> list[bool | None]:
        """Return whether a claim `holds` in each scenario, or None where the runs are inconclusive.

        They are inconclusive if `system` or `baseline` has an unreliable stepsize, or if neither
        learned.
        """
        return [
            holds(scenario)
            if all(systems[name].is_reliable for name in (system, baseline))
            and any(systems[name].has_learned for name in (system, baseline))
            else None
            for scenario, systems in self.by_scenario.items()
        ]

    @staticmethod
    def _judge(
        claim: str,
        measurements: Iterable[Measurement],
        rule: str,
        results: list[bool | None],
        axis: str,
    ) -> Verdict:
        """Return the verdict on `claim`; `results` say whether its `rule` holds per scenario."""
        holds = all_hold(results)
        return make_verdict(
            claim,
            measurements,
            f"in every scenario, {rule} (at the tuned stepsizes)",
            *((holds, None) if axis == "step" else (None, holds)),
            partial=True in results,
        )


def _speedup(system: SystemOutcome, baseline: SystemOutcome) -> float:
    """Return how many times sooner `system` than `baseline` gets near the baseline's final loss.

    The result is NaN if `system` starts below that target.
    """
    target = _TARGET_FACTOR * baseline.loss
    seconds = system.time_to(target)
    return baseline.time_to(target) / seconds if seconds else math.nan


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
            curves.plot(outcome.curve(plotted), outcome.curve("loss"), label=system, **style)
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
        search.set(xlabel="stepsize (final loss of the tuning runs)", xscale="log", title=scenario)
        is_narrow = search.dataLim.x1 < 200 * search.dataLim.x0
        search.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if is_narrow else (1,)))
        search.xaxis.set_major_formatter("{x:g}")
        search.xaxis.set_minor_formatter(NullFormatter())
        for axes in (curves, search):
            axes.grid(alpha=0.25)
    lines = panels[0, 0].get_legend_handles_labels()
    figure.legend(*lines, loc="outside lower center", ncols=min(len(lines[0]), 4), fontsize=9)
    return figure
