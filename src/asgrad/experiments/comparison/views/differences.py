"""The cells and the note that show how the final values of two methods differ."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from asgrad.experiments.comparison.verdicts.difference import format_difference
from asgrad.experiments.comparison.verdicts.verdict import Ranking
from asgrad.experiments.comparison.views.labels import distinct_outcomes, get_scenario, shows_times


def get_reference(ranking: Ranking) -> str:
    """Return the method that differences refer to: the baseline if it ran, or else the leader."""
    return (
        ranking.baseline if ranking.baseline in ranking.outcomes else next(iter(ranking.outcomes))
    )


def has_differences(ranking: Ranking) -> bool:
    """Return True if a table of `ranking` shows differences, which take the place of times."""
    return len(distinct_outcomes(ranking)) > 1 and not shows_times(ranking)


def difference_text(ranking: Ranking, method: str) -> str:
    """Return a cell such as "+1.2 (+0.4 to +2.0)". Accuracies differ by percentage points."""
    reference = get_reference(ranking)
    if method == reference:
        return "baseline" if method == ranking.baseline else "leader"
    difference = ranking.difference(method, reference)
    if not difference:
        return "—"
    return format_difference(difference, get_scenario(ranking).get_metric(ranking.criterion))


def difference_note(rankings: Sequence[Ranking], name: Callable[[str], str] = str) -> str:
    """Return the note that explains the cells of `difference_text` for all `rankings`."""
    references = (name(r.baseline) if r.baseline in r.outcomes else "the leader" for r in rankings)
    metric = get_scenario(rankings[0]).rename(rankings[0].criterion)
    unit = ", in percentage points" if metric == "accuracy" else ""
    interval = ", with a 95% interval" if any(ranking.has_verdict for ranking in rankings) else ""
    subject = f"Difference to {' or '.join(dict.fromkeys(references))}"
    average = "mean" if rankings[0]._first.is_short else "median"
    return f"{subject}: {average} of the differences per seed{unit}{interval}."
