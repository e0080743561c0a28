"""The verdict as plain values, which --json prints and a CSV export flattens."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from asgrad.experiments.comparison.findings.records import MethodSummary, Scenario
from asgrad.experiments.comparison.verdicts.verdict import Ranking
from asgrad.experiments.comparison.views.differences import get_reference
from asgrad.experiments.comparison.views.labels import get_accuracy_name, get_scenario
from asgrad.experiments.comparison.views.remarks import list_remarks


def record_verdict(ranking: Ranking, summaries: Sequence[MethodSummary]) -> dict[str, Any]:
    """Return one scenario's verdict, and the remarks on the methods of `summaries`."""
    methods = {summary.method for summary in summaries}
    distinct = [s for s in summaries if ranking.outcomes[s.method].same_as not in methods]
    scenario = get_scenario(ranking)
    return {
        "ranked_by": scenario.rename(ranking.criterion),
        "n_seeds": ranking.n_seeds,
        "winner": ranking.winner,
        "unbeaten": ranking.unbeaten,
        "conclusion": ranking.sentences(),
        "remarks": list_remarks(ranking, distinct),
        "baseline": ranking.baseline if ranking.baseline in ranking.outcomes else None,
        get_name_key(scenario): get_accuracy_name(scenario),
    }


def get_name_key(scenario: Scenario) -> str:
    """Return the key for the full name of the accuracy, or of the `Score` that replaces it."""
    return "accuracy_name" if scenario.rename("accuracy") == "accuracy" else "score_name"


def record_method(
    ranking: Ranking, summary: MethodSummary, final: str | None = None
) -> dict[str, Any]:
    """Return one method's settings, and how it compares with the baseline.

    `final` is the metric of "median_final"; by default, that of the target.
    """
    reference = get_reference(ranking)
    difference = ranking.difference(summary.method, reference)
    outcome = ranking.outcomes[summary.method]
    speedup = ranking.speedup(summary.method)
    return {
        "method": summary.method,
        "stepsize": summary.stepsize,
        "stepsize_edge": summary.edge or None,
        "parameter": summary.parameter or None,
        "parameter_edge": summary.parameter_edge or None,
        "reached": outcome.n_reached,
        "n_seeds": outcome.n_seeds,
        "same_as": outcome.same_as,
        "miss": outcome.miss,
        "speedup": speedup and speedup.value,
        "speedup_bound": (speedup and speedup.bound) or None,
        "speedup_interval": speedup and speedup.interval,
        "speedup_seed_interval": speedup and speedup.seed_interval,
        "verdict": speedup and speedup.verdict,
        "equal_within": speedup and speedup.equal_within,
        "median_time": outcome.median_time,
        "median_final": outcome.spread(final or outcome.measure.name)[0],
        "difference": difference and difference.value,
        "difference_interval": difference and difference.interval,
        "difference_seed_interval": difference and difference.seed_interval,
        "difference_to": difference and reference,
        "difference_verdict": difference and difference.verdict,
    }
