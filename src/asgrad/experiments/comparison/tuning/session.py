"""`Session`: what the searches of one comparison share, and what they have found so far."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from asgrad.engine.replay import Result
from asgrad.experiments.comparison.findings.records import Scenario
from asgrad.experiments.comparison.findings.tuning_records import Trial, TunedSettings, Tuning
from asgrad.experiments.comparison.measuring.follow_up import FollowUp
from asgrad.experiments.comparison.measuring.lanes import Key
from asgrad.experiments.comparison.planning.plan import N_USUAL_SEEDS, ComparisonPlan
from asgrad.experiments.comparison.planning.run_counts import count_short_runs
from asgrad.experiments.comparison.replays.executor import ReplayChunk, ReplayPool
from asgrad.experiments.comparison.running.simulation import Simulator, digest_traces
from asgrad.methods.recipes import Recipe
from asgrad.trace import Trace


class ReportedRuns(NamedTuple):
    """The runs of one method in one scenario that a comparison reports, one per reporting seed."""

    results: list[Result]
    traces: list[Trace]
    best: int | None
    """The index of the chosen stepsize; None if every stepsize diverged."""


@dataclass
class TunedMethod:
    """What the default protocol chose for one method in one scenario, and its later runs."""

    recipe: Recipe
    settings: TunedSettings
    trials: list[Trial]
    requests: list[ReplayChunk]
    """The runs on the reporting seeds."""
    follow_up_keys: set[Key] = field(default_factory=set)
    has_ended_schedule: bool = False
    """Whether its learning rate decays in the longer runs, which then cannot show a stall."""


@dataclass
class Findings:
    """The results of one scenario, by method. They are kept as they arrive, in case of Ctrl-C."""

    scenario: Scenario
    """With its default target, once that is known."""
    tuned: dict[str, TunedMethod] = field(default_factory=dict)
    reported: dict[str, ReportedRuns] = field(default_factory=dict)


@dataclass
class Session:
    """A running comparison of the `plan`, with replays in `pool`.

    `traces` are those of the methods as they were given, on the reporting seeds.
    """

    plan: ComparisonPlan
    pool: ReplayPool
    traces: Mapping[Key, Trace]
    simulator: Simulator = field(init=False)
    findings: dict[str, Findings] = field(init=False)
    """By the name of the scenario."""

    def __post_init__(self) -> None:
        self.simulator = Simulator(self.plan, self.pool.force, self.traces)
        self.findings = {scenario.name: Findings(scenario) for scenario in self.plan.scenarios}

    def describe_progress(self) -> str:
        """Return how many runs of a plan with `tuning_runs` have ended."""
        plan = self.plan
        total = len(plan.scenarios) * (count_short_runs(plan) + len(plan.recipes) * len(plan.seeds))
        n_done = sum(result.stepsizes.size for result in list(self.pool.results.values()))
        return f"{n_done} of at most {total} runs"

    def get_first_traces(self) -> dict[tuple[str, int], Trace] | None:
        """Return the first scenario's traces by method and seed, once they are final."""
        first = self.plan.scenarios[0].name
        if self.plan.is_grid:
            return {key[1:]: trace for key, trace in self.traces.items() if key.scenario == first}
        tuned = self.findings[first].tuned
        if len(tuned) < len(self.plan.recipes):
            return None
        labels = [recipe.label for recipe in self.plan.recipes]
        return {(label, r.key.seed): r.trace for label in labels for r in tuned[label].requests}

    def make_tuning(self) -> Tuning | None:
        """Return the record of the methods whose tuning has ended; None under "grid"."""
        if self.plan.is_grid:
            return None
        methods, results = self._list_tuned(), self.pool.results
        trials = [
            trial
            for method in methods
            for trial in sorted(method.trials, key=lambda t: (t.round, t.recipe, t.stepsize))
        ]
        used = {*self.plan.tuning_seeds[:N_USUAL_SEEDS], *(key.seed for key in results)}
        seeds = [seed for seed in self.plan.tuning_seeds if seed in used]
        return Tuning(
            seeds,
            [method.settings for method in methods],
            trials,
            {key: results[key] for key in sorted(results) if key.seed in seeds},
            {},
            digest_traces(self.plan, self.traces),
            self.make_follow_up(),
        )

    def make_follow_up(self) -> FollowUp:
        """Return the follow-up runs that have ended."""
        plan, methods = self.plan, self._list_tuned()
        keys = {key for method in methods for key in method.follow_up_keys}
        results = {key: self.pool.results[key] for key in sorted(keys & self.pool.results.keys())}
        ended = frozenset(
            (method.settings.scenario, method.recipe.label)
            for method in methods
            if method.has_ended_schedule
        )
        return FollowUp(plan.stages, plan.further_seeds, results, plan.tests_finals, ended)

    def _list_tuned(self) -> list[TunedMethod]:
        """Return the methods whose tuning has ended, in the order of the plan."""
        return [
            findings.tuned[recipe.label]
            for findings in self.findings.values()
            for recipe in self.plan.recipes
            if recipe.label in findings.tuned
        ]
