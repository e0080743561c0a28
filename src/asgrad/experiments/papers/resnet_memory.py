"""Sparsified training of a deep CNN in shared memory (Alistarh et al., arXiv 2001.05918)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import product
from typing import ClassVar

from asgrad.errors import check_choice
from asgrad.experiments.papers.elastic_resnet import ElasticResNet
from asgrad.experiments.papers.error_feedback import _labels
from asgrad.experiments.papers.harness.cautious_search import cautious_stepsize, next_stepsize
from asgrad.experiments.papers.harness.stepsize_search import TunedCase, TunedRuns, tuning_loss
from asgrad.experiments.papers.harness.tuned_verdicts import SystemOutcomes
from asgrad.experiments.papers.harness.virtual_threads import JOB_TIMES
from asgrad.experiments.papers.verdict import LOSS_FACTOR, OURS, Verdict, judge
from asgrad.methods.memory import SharedMemory
from asgrad.trace.simulated_threads import OMISSIONS

_MOMENTA = {
    # This decay bypasses the momentum, so it is 1/(1 − 0.9) times as large for the same effect.
    "private": "private-momentum:0.9,nesterov=true+sgd:weight_decay=5e-3,weight_decay_on=matrices",
    "shared": "nesterov:momentum=0.9,weight_decay=5e-4,weight_decay_on=matrices",
}


@dataclass(frozen=True)
class ElasticResNetMemory(ElasticResNet):
    """Top-k with and without error feedback, for ResNet-20 and the usual recipe in shared memory.

    Simulated Hogwild! threads train with Nesterov momentum 0.9, weight decay, a warm-up over a
    tenth of the run, cosine decay, and random crops and flips. Feedback also runs at the stepsize
    of plain top-k. Both systems with the smallest fraction are repeated on real threads. Requires
    PyTorch and about an hour and a half of one core.

    After the default number of steps, the network is less accurate than a linear model. The manual
    reports `steps=5000`.

    Parameters
    ----------
    steps, threads, shares, tuning_seeds, seeds, rows
        See `ElasticResNet`.
    stepsizes : tuple of float
        Initial grid, which is extended by factors of 2. The best stepsize is chosen, unless the
        next larger one ends at least 25% higher. Then the smallest one within 5% of the best is.
    momentum : {"private", "shared"}
        Each thread keeps its own momentum and sparsifies its update, or the threads add their
        sparse gradients to one momentum buffer.
    """

    steps: int = 1250
    threads: tuple[int, ...] = (8,)
    shares: tuple[float, ...] = (0.01, 0.1)
    stepsizes: tuple[float, ...] = field(default=(0.01, 0.02), kw_only=True)
    momentum: str = field(default="private", kw_only=True)

    name: ClassVar[str] = "elastic-resnet-memory"
    note: ClassVar[str] = (
        "based only on the abstract of the paper; the claims are ours, and are tested only at the "
        f"given shares, with reduced images and a short run. {OMISSIONS}"
    )
    _setting: ClassVar[str] = ElasticResNet._setting.replace("workers", "Hogwild! threads")
    _times: ClassVar[str] = f"{JOB_TIMES}+memory:write=0.01"
    _augments: ClassVar[bool] = True
    _measures_consistency: ClassVar[bool] = False  # with weight decay, B omits what top-k withholds

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("momentum", self.momentum, _MOMENTA)

    def runs_on_threads(self, scenario: str, system: str) -> bool:
        """Return True for each `system` of the smallest share, in the largest `scenario`."""
        is_most = self._thread_counts[scenario] == max(self.threads) > 1
        return is_most and system in _labels(min(self.shares))

    def cases(self, found: TunedRuns) -> Iterator[TunedCase]:
        """Yield the tuned runs, and then feedback at the stepsizes of plain top-k in `found`."""
        yield from super().cases(found)
        outcomes = self._summarize(found).by_scenario
        for scenario, (plain, feedback) in product(self.scenarios, map(_labels, self.shares)):
            for seed in self.seed_range(self.seeds, skip=self.tuning_seeds):
                stepsize = outcomes[scenario][plain].stepsize
                yield TunedCase(scenario, feedback, stepsize, seed, "final")

    @property
    def n_cases(self) -> int:
        """Estimated number of runs, if feedback changes the best stepsize."""
        return super().n_cases + len(self.scenarios) * len(self.shares) * self.seeds

    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Check in `outcomes` whether feedback helps and matches dense updates, at each share."""
        verdicts = [self._check_no_gain(outcomes)]
        for plain, feedback in map(_labels, self.shares):
            verdicts += [
                outcomes.check_lower(f"error feedback helps {plain}", feedback, plain),
                outcomes.check_matches(f"{feedback} matches dense", feedback, "dense"),
            ]
        return verdicts

    def judge(self, found: TunedRuns) -> list[Verdict]:
        """Check the claims for the runs `found`, also without tuning feedback again."""
        untuned = [self._check_same_stepsize(found, share) for share in self.shares]
        return [*super().judge(found), *untuned]

    def _check_same_stepsize(self, runs: TunedRuns, share: float) -> Verdict:
        """Check that feedback helps at the tuned stepsize of plain top-k."""
        plain, feedback = _labels(share)
        outcomes = self._summarize(runs)
        for scenario, systems in outcomes.by_scenario.items():
            stepsize = systems[plain].stepsize
            same = runs.of(scenario=scenario, system=feedback, stepsize=stepsize, stage="final")
            systems[feedback] = replace(systems[plain], runs=same)
        return judge(
            f"error feedback helps at the stepsize of plain {plain}",
            outcomes.check_losses(plain, feedback, at_least=LOSS_FACTOR),
            "final losses at the stepsize that was tuned without feedback, paired by seed",
            source=OURS,
        )

    def _make_recipe(self, system: str) -> str:
        method = self.systems[system].replace("pure", "hogwild")
        schedule = f"cosine:length={self.steps},warm_up={self.steps // 10}"
        return f"{method}+{_MOMENTA[self.momentum]}+{schedule}"

    def _make_workers(self) -> SharedMemory:
        return SharedMemory(scheme="hogwild")

    def _choose_stepsize(self, worst: Mapping[float, float]) -> float:
        return cautious_stepsize(worst)

    def _search(self, runs: TunedRuns, scenario: str, system: str) -> Iterator[TunedCase]:
        seeds = self.seed_range(self.tuning_seeds)
        losses: dict[float, list[float]] = {}
        while stepsize := next_stepsize(self.initial_grid(system), losses, len(seeds)):
            done = losses.setdefault(stepsize, [])
            yield (case := TunedCase(scenario, system, stepsize, seeds[len(done)], "tuning"))
            done.append(tuning_loss(runs.measured[case]))
