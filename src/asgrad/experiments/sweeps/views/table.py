"""The table of a sweep, and the sentences below it."""

from __future__ import annotations

import math
from collections import Counter

from asgrad._display.table_formats import TextTable
from asgrad.errors import pluralize
from asgrad.experiments.comparison.selection import SUSTAINED
from asgrad.experiments.comparison.views.export_tables import (
    best_methods,
    make_caption,
    outcome_text,
)
from asgrad.experiments.comparison.views.method_selection import (
    MethodSelection,
    describe_target,
)
from asgrad.experiments.sweeps.records import SweepLike


def sweep_table(selection: MethodSelection) -> TextTable:
    """Return a table with one row per point and scenario, and one column per method."""
    groups, first = selection.groups(), selection.outcomes[0]
    words = [*first.settings, *["scenario"] * (len({key[-1] for key in groups}) > 1)]
    rows, bold = [], set()
    for i, (key, outcomes) in enumerate(groups.items()):
        cells = {outcome.method: outcome_text(outcome, selection.metric) for outcome in outcomes}
        rows.append([*key[: len(words)], *(cells.get(method, "—") for method in selection.labels)])
        best = best_methods(outcomes, selection.metric) if len(outcomes) > 1 else []
        bold |= {(i, j) for j, method in enumerate(selection.labels, len(words)) if method in best}
    caption = make_caption(selection, selection.quantity, selection.metric == SUSTAINED)
    targets = {outcome.target for outcome in selection.outcomes}
    if selection.has_target and len(targets) == 1 and not selection.is_time:
        caption += f" The target of the sweep is {describe_target(first)}."
    return TextTable(caption, [*words, *selection.labels.values()], rows, len(words), bold)


def sweep_remarks(sweep: SweepLike, selection: MethodSelection) -> list[str]:
    """Return sentences on the best methods of a sweep, followed by any caveats."""
    groups = selection.groups()
    has_scenarios = len({key[-1] for key in groups}) > 1
    total = pluralize(len(groups), "case" if has_scenarios else "point")
    contests = [outcomes for outcomes in groups.values() if len(outcomes) > 1]
    wins = Counter(m for outcomes in contests for m in best_methods(outcomes, selection.metric))
    counts = ", ".join(f"{selection.labels[method]} at {n}" for method, n in wins.most_common())
    remarks = []
    if wins:
        remarks.append(f"Best {selection.quantity.removesuffix(' (s)')}: {counts} of {total}.")
    times = [time for outcome in selection.outcomes for time in outcome.times]
    if not selection.has_target:
        remarks.append("The sweep has no target.")
    elif selection.is_time and (n_missed := sum(map(math.isinf, times))):
        remarks.append(
            f"{n_missed} of {pluralize(len(times), 'run')} missed the target; try longer runs or "
            "an easier target."
        )
    if n_diverged := sum(math.isnan(outcome.stepsize) for outcome in selection.outcomes):
        remarks.append(f"Every stepsize diverged in {pluralize(n_diverged, 'cell')} of the table.")
    summaries = [summary for point in sweep.points for summary in point.comparison.lines]
    if edges := Counter(summary.method for summary in summaries if summary.edge and summary.helps):
        names = ", ".join(f"{selection.labels[method]} at {n}" for method, n in edges.items())
        remarks.append(f"The best stepsize is at an edge for {names} of {total}; try a wider grid.")
    if not sweep.complete:
        remarks.append("The sweep was interrupted; only its finished points are shown.")
    return remarks
