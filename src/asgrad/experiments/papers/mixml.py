"""Mixing time experiment for MixML (Lu, Nash and De Sa, arXiv 2005.06706)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments import Comparison
from asgrad.experiments.comparison.findings.records import first_seeds
from asgrad.experiments.papers.detag import ROUND_AXES, make_times
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.experiment import ComparisonExperiment, Conclusion
from asgrad.experiments.papers.harness.final_values import TAIL_RULE, final_values, made_progress
from asgrad.experiments.papers.verdict import MIN_FACTOR, OURS, Verdict, check, judge
from asgrad.problems import Softmax
from asgrad.theory import consistency, mixing_time

_MIN_CORRELATION = 0.9  # smallest rank correlation that counts as agreement


@dataclass(frozen=True)
class MixML(ComparisonExperiment):
    """Convergence versus mixing time for nine communication patterns on 16 workers.

    Parameters
    ----------
    steps : int
        Number of rounds.
    seeds : int
        Number of seeds.
    batch : int
        Batch size.
    """

    steps: int = 2000
    seeds: int = 6
    batch: int = 16

    name: ClassVar[str] = "mixml"
    reference: ClassVar[str] = "arXiv 2005.06706"
    based_on: ClassVar[str] = "abstract"
    note: ClassVar[str] = (
        "based only on the abstract of the paper; the claims, the setup and the bound "
        "2 M t_mix are ours"
    )
    _setting: ClassVar[str] = (
        "16 workers train softmax regression on sorted or shuffled digits, with nine "
        "communication patterns of different mixing times t_mix."
    )
    _panels: ClassVar[str] = (
        f"{ComparisonExperiment._panels} The data are sorted by label (left) or shuffled (right)."
    )

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`: all communication patterns on two data splits."""
        return {
            "problem": {
                name: Softmax("digits", n_workers=16, split=split, batch=self.batch)
                for name, split in (("sorted", "label"), ("shuffled", "shuffled"))
            },
            "times": make_times(n_neighbors=15),  # enough for the complete graph
            "methods": [
                "d-psgd:complete", "d-psgd:exponential", "d-psgd:torus", "d-psgd",
                "d-psgd:slack=0.25|0.0625", "local-gossip:every=16|64",
                "local-gossip:torus,every=8",
            ],
            "seeds": self.seeds,
            "steps": self.steps,
            "evaluations": 200,
            "metric": "loss",
        }  # fmt: skip

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check whether the mixing time predicts the final loss and bounds the models' distance."""
        traces = {
            method: found.traces[method, seed] for method, seed in first_seeds(found.traces).items()
        }
        mixing_times = {method: mixing_time(trace) for method, trace in traces.items()}
        return Conclusion(
            [_judge_order(found, scenario.name, mixing_times) for scenario in found.scenarios]
            + [_judge_similar(found, mixing_times), _judge_distance(found, question["problem"])],
            by_round=found,
        )


def _judge_order(comparison: Comparison, scenario: str, mixing_times: dict[str, float]) -> Verdict:
    """Check that the final loss increases with the mixing time."""
    from scipy.stats import rankdata  # slow to import

    checks, valid = [], made_progress(comparison, [*mixing_times])
    for axis, label in ROUND_AXES.items():
        losses = [final_values(comparison, scenario, method, axis) for method in mixing_times]
        ranks = rankdata([list(mixing_times.values()), *np.transpose(losses)], axis=1)
        with np.errstate(invalid="ignore"):  # equal losses have no correlation
            correlations = np.asarray(np.corrcoef(ranks))[0, 1:]
        checks += check(
            f"rank correlation, {label}", Estimate.from_seeds(correlations),
            at_least=_MIN_CORRELATION, axis=axis.removesuffix("s"), valid=valid,
        )  # fmt: skip
    return judge(f"on {scenario} data, loss increases with t_mix", checks, TAIL_RULE, source=OURS)


def _judge_similar(comparison: Comparison, mixing_times: dict[str, float]) -> Verdict:
    """Check that patterns with similar mixing times reach similar losses."""
    similar = [method for method, t_mix in mixing_times.items() if 16 <= t_mix <= 24]
    spread = Estimate.exact(np.nan)
    if len(similar) > 1:
        losses = [final_values(comparison, "sorted", method, "steps") for method in similar]
        losses.sort(key=lambda values: float(np.median(values)))
        spread = Estimate.from_ratios(losses[-1], losses[0])
    checks = check(
        "highest / lowest loss, t_mix 16 to 24", spread, at_most=MIN_FACTOR,
        valid=made_progress(comparison, [*mixing_times]),
    )  # fmt: skip
    return judge("on sorted data, similar t_mix gives similar loss", checks, TAIL_RULE, source=OURS)


def _judge_distance(comparison: Comparison, problems: dict[str, Softmax]) -> Verdict:
    """Check that the workers' models stay within 2γ M t_mix of their mean.

    Here γ is the stepsize, M the largest gradient norm and t_mix the mixing time.
    """
    stepsizes = {s.method: s.stepsize for s in comparison.lines if s.scenario == "sorted"}
    largest = np.nan  # one violation refutes a bound, so the worst seed counts
    for (method, _), trace in comparison.traces.items():
        if not np.isnan(stepsizes[method]):
            run = consistency(trace, problems["sorted"], stepsizes[method])
            largest = np.fmax(largest, run.typical / run.mixed)
    return judge(
        "models stay within 2γ M t_mix of their mean",
        check("root mean square distance / bound, worst run", Estimate.exact(largest), at_most=1),
        "the root mean square distance over workers and steps, where M is the largest gradient "
        "norm (sorted data, at the best stepsizes γ)",
        source=OURS,
    )
