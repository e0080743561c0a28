"""The tables of a comparison for papers: times or final values, and the verdict."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace

from asgrad._base.notes import join_notes
from asgrad._display.labels import capitalize
from asgrad._display.table_formats import TextTable, format_csv
from asgrad.experiments.comparison.findings.outcomes import Outcome, tidy_table, tidy_usage
from asgrad.experiments.comparison.measured_curves import tabulate_evaluations
from asgrad.experiments.comparison.measuring.selection import TIME_METRICS
from asgrad.experiments.comparison.views.caption import make_caption
from asgrad.experiments.comparison.views.differences import (
    difference_note,
    difference_text,
    has_differences,
)
from asgrad.experiments.comparison.views.labels import (
    BOLD_NOTE,
    allowance_notes,
    describe_work,
    has_speedups,
    median_text,
    reached_text,
    speedup_note,
    speedup_text,
)
from asgrad.experiments.comparison.views.method_selection import (
    STD,
    MethodSelection,
    describe_target,
    setting_text,
)
from asgrad.experiments.comparison.views.remarks import describe_failures, make_footnotes
from asgrad.experiments.comparison.views.tuned_values import tabulate_tuned
from asgrad.experiments.comparison.views.verdict_record import (
    get_name_key,
    record_method,
    record_verdict,
)

_TIME = "Time (s)"
_VERDICT_COLUMNS = (
    *("method_label", "stepsize_edge", "parameter_edge"),
    *("speedup", "speedup_bound", "speedup_low", "speedup_high"),
    *("verdict", "unbeaten", "winner", "equal_within", "same_as", "miss", "n_seeds"),
    *("baseline", "median_time", "median_final", "accuracy_name"),
    *("difference", "difference_low", "difference_high", "difference_to", "difference_verdict"),
    *("conclusion", "remarks", "ranked_by", "speedup_seed_low", "speedup_seed_high"),
    *("difference_seed_low", "difference_seed_high"),
)
"""Programs read the CSV by position, so a new column goes to the end."""


def comparison_table(selection: MethodSelection) -> TextTable:
    """Return the table of a comparison. Final values of several scenarios stand side by side."""
    if len(selection.contests()) > 1 and not selection.shows_times:
        return _tabulate_scenarios(selection)
    return _tabulate_methods(selection)


def _tabulate_methods(selection: MethodSelection) -> TextTable:
    """Return a table with one row per scenario, target and method, best method first."""
    final = selection.outcomes[0].measure.name if selection.is_time else selection.metric
    final_title = selection.get_metric(final).symbol
    if final_title != selection.outcomes[0].scenario.score_name:  # f and F may differ
        final_title = capitalize(final_title)
    groups = selection.contests()
    rankings = [selection.ranking(group[0]) for group in groups]
    columns = _make_columns(selection, final, final_title)
    ranked = list(columns).index(_TIME if selection.criterion in TIME_METRICS else final_title)
    rows: list[list[str]] = []
    bold = set()
    verdicts = {}
    for outcomes, ranking in zip(groups, rankings, strict=True):
        heading = target_heading(outcomes[0])
        rows += [[heading]] * (len(groups) > 1)
        failures = describe_failures(ranking, selection.summaries(outcomes), selection.name)
        verdicts[heading] = selection.verdict(outcomes[0]) + failures
        for outcome in outcomes:
            if selection.is_bold(ranking, outcome.method):
                bold.add((len(rows), ranked))
            rows.append([get_cell(outcome) for get_cell in columns.values()])
    legend = [speedup_note(r, selection.name) for r in rankings if has_speedups(r)][:1]
    if any(map(has_differences, rankings)):
        legend.append(difference_note(rankings, selection.name))
    notes = allowance_notes(rankings) * selection.verbose + merge_verdicts(verdicts)
    notes += make_footnotes(selection.summaries(selection.outcomes), selection.name)
    metrics = [selection.time_metric, final] if selection.shows_times else [final]
    return TextTable(
        list(columns),
        rows,
        bold=bold,
        caption=" ".join([make_caption(selection, metrics), *legend, *[BOLD_NOTE] * bool(bold)]),
        notes=notes + selection.caveats(),
        label=make_label(selection),
    )


def _make_columns(
    selection: MethodSelection, final: str, final_title: str
) -> dict[str, Callable[[Outcome], str]]:
    """Return by column title the function that gives a method's cell."""
    rankings = [selection.ranking(outcome) for outcome in selection.outcomes]
    columns: dict[str, Callable[[Outcome], str]] = {"Method": lambda o: selection.name(o.method)}
    columns |= make_tuned_columns(selection)
    if selection.shows_times:
        columns[_TIME] = lambda o: selection.cell(o, selection.time_metric, count=False)
        columns["Reached"] = reached_text
    if any(map(has_speedups, rankings)):
        columns["Speed-up"] = lambda o: speedup_text(selection.ranking(o), o.method)
    if selection.criterion in TIME_METRICS and selection.spread != STD:
        columns[final_title] = lambda o: median_text(o, final)
    else:
        columns[final_title] = lambda o: selection.cell(o, final)
    if any(map(has_differences, rankings)):
        columns["Difference"] = lambda o: difference_text(selection.ranking(o), o.method)

    def look_up(title: str) -> Callable[[Outcome], str]:
        return lambda outcome: describe_work(outcome).get(title, "—")

    return columns | {capitalize(t): look_up(t) for t in describe_work(selection.outcomes[0])}


def make_tuned_columns(selection: MethodSelection) -> dict[str, Callable[[Outcome], str]]:
    """Return by column title the function that gives a method's tuned value."""

    def look_up(cells: list[str]) -> Callable[[Outcome], str]:
        by_outcome = dict(zip(map(id, selection.outcomes), cells, strict=True))
        return lambda outcome: by_outcome[id(outcome)]

    columns = tabulate_tuned(selection.summaries(selection.outcomes))
    return {capitalize(title): look_up(cells) for title, cells in columns.items()}


def _tabulate_scenarios(selection: MethodSelection) -> TextTable:
    """Return a table of final values with one row per method and one column per scenario.

    Further blocks of rows have the differences, given enough seeds, and the tuned values.
    """
    groups = {group[0].scenario.label: group for group in selection.contests()}
    rankings = [selection.ranking(group[0]) for group in groups.values()]

    def make_rows(get_cell: Callable[[Outcome], str], omitted: str = "") -> list[list[str]]:
        cells = [{o.method: get_cell(o) for o in group} for group in groups.values()]
        return [
            [name, *(column.get(method, "—") for column in cells)]  # if it was interrupted
            for method, name in selection.labels.items()
            if method != omitted
        ]

    rows = make_rows(lambda o: selection.cell(o, selection.metric))
    bold = {
        (i, j)
        for j, ranking in enumerate(rankings, 1)
        for i, method in enumerate(selection.labels)
        if method in ranking.outcomes
        and selection.is_bold(ranking, ranking._resolve(method).method)
    }
    caption = [make_caption(selection, [selection.metric]), *[BOLD_NOTE] * bool(bold)]
    gaps = make_rows(
        lambda o: difference_text(selection.ranking(o), o.method), rankings[0].baseline
    )
    if gaps and any(ranking.has_verdict for ranking in rankings):
        rows += [["Difference"], *gaps]
        caption.append(difference_note(rankings, selection.name))
    for title, get_cell in make_tuned_columns(selection).items():
        rows += [[title], *make_rows(get_cell)]
    verdicts = {
        label: selection.verdict(group[0]) + selection.remarks(group)
        for label, group in groups.items()
    }
    allowance = allowance_notes(rankings) * selection.verbose
    return TextTable(
        ["Method", *groups],
        rows,
        bold=bold,
        caption=" ".join(caption),
        notes=allowance + merge_verdicts(verdicts) + selection.caveats(),
        label=make_label(selection),
    )


def merge_verdicts(verdicts: dict[str, list[str]]) -> list[str]:
    """Return the sentences that all rankings share, then the others after their headings."""
    first = next(iter(verdicts.values()))
    shared = [sentence for sentence in first if all(sentence in v for v in verdicts.values())]
    headings: dict[str, list[str]] = {}
    for heading, sentences in verdicts.items():
        if text := join_notes(*(sentence for sentence in sentences if sentence not in shared)):
            headings.setdefault(text, []).append(heading)
    return shared + [join_notes(f"{'; '.join(names)}:", text) for text, names in headings.items()]


def target_heading(outcome: Outcome) -> str:
    """Return a heading that names the scenario and the target of `outcome`."""
    return f"{outcome.scenario.label}, target: {describe_target(outcome)}".removeprefix(", ")


def make_label(selection: MethodSelection) -> str:
    """Return a LaTeX label that stays the same if the run is repeated or extended."""
    first = selection.outcomes[0]
    metric = first.scenario.rename(selection.metric)
    words = [first.scenario.problem.partition(",")[0], *first.settings, metric]
    return "-".join(re.findall("[a-z0-9]+", " ".join(words).lower()))


def tidy_csv(selection: MethodSelection) -> str:
    """Return the results as CSV, one row per seed, with each method's display name and verdict.

    The rows keep the order of the run's methods, because programs read them by position.
    """
    outcomes = selection.outcomes
    recipes = [replace(outcome, method=selection.recipe(outcome)) for outcome in outcomes]
    columns = tidy_table(recipes, selection.time_metric)
    for outcome in outcomes:
        for name, value in _flatten_verdict(selection, outcome).items():
            title = f"result_{name}" if name in outcome.settings else name
            columns.setdefault(title, []).extend([value] * len(outcome.seeds))
    return _format_columns(columns | tidy_usage(outcomes))


def evaluations_csv(selection: MethodSelection) -> str:
    """Return the curves of the selected methods as CSV, one row per evaluation."""
    labels = {
        (repr(outcome.settings), selection.recipe(outcome)): selection.name(outcome.method)
        for outcome in selection.outcomes
    }
    return _format_columns(tabulate_evaluations(selection.comparisons, labels))


def _format_columns(columns: dict[str, list[object]]) -> str:
    rows = (
        [setting_text(value) if isinstance(value, list | tuple) else value for value in row]
        for row in zip(*columns.values(), strict=True)
    )
    return format_csv(columns, rows)


def _flatten_verdict(selection: MethodSelection, outcome: Outcome) -> dict[str, object]:
    """Return the records of a method and of its scenario as cells of the CSV."""
    ranking = selection.ranking(outcome)
    (summary,) = selection.summaries([outcome])
    final = None if selection.is_time else selection.metric
    row = record_verdict(ranking, [summary]) | record_method(ranking, summary, final)
    row["method_label"] = selection.name(outcome.method)
    row["winner"] = outcome.method == row["winner"]
    row["unbeaten"] = outcome.method in row["unbeaten"] if ranking.has_verdict else None
    for name in ("speedup", "speedup_seed", "difference", "difference_seed"):
        row[f"{name}_low"], row[f"{name}_high"] = row[f"{name}_interval"] or (None, None)
    for name in ("conclusion", "remarks"):
        row[name] = " ".join(row[name])
    key = get_name_key(outcome.scenario)
    names = [key if name == "accuracy_name" else name for name in _VERDICT_COLUMNS]
    return {name: "" if row[name] is None else row[name] for name in names}
