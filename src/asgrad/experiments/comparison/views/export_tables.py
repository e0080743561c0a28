"""The tables of a comparison for papers: times or final values, and the verdict."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import replace

from asgrad._display.labels import capitalize
from asgrad._display.table_formats import TextTable, format_csv
from asgrad.experiments.comparison.outcomes import Outcome, tidy_table
from asgrad.experiments.comparison.selection import TIME_METRICS
from asgrad.experiments.comparison.views._caption import make_caption
from asgrad.experiments.comparison.views._differences import (
    difference_note,
    difference_text,
    get_reference,
    has_differences,
)
from asgrad.experiments.comparison.views._remarks import (
    describe_failures,
    list_remarks,
    make_footnotes,
)
from asgrad.experiments.comparison.views.labels import (
    BOLD_NOTE,
    get_accuracy_name,
    has_speedups,
    is_bold,
    median_text,
    parameter_text,
    reached_text,
    speedup_note,
    speedup_text,
    stepsize_text,
)
from asgrad.experiments.comparison.views.method_selection import (
    STD,
    MethodSelection,
    describe_target,
    setting_text,
)

_TIME = "Time (s)"


def comparison_table(selection: MethodSelection) -> TextTable:
    """Return the table of a comparison. Final values of several scenarios stand side by side."""
    if len(selection.contests()) > 1 and not selection.shows_times:
        return _tabulate_scenarios(selection)
    return _tabulate_methods(selection)


def _tabulate_methods(selection: MethodSelection) -> TextTable:
    """Return a table with one row per scenario, target and method, best method first."""
    final = selection.outcomes[0].measure.name if selection.is_time else selection.metric
    final_title = capitalize(selection.get_metric(final).symbol)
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
        verdicts[heading] = ranking.sentences(selection.name) + failures
        for outcome in outcomes:
            if is_bold(ranking, outcome.method):
                bold.add((len(rows), ranked))
            rows.append([get_cell(outcome) for get_cell in columns.values()])
    notes = [speedup_note(r, selection.name) for r in rankings if has_speedups(r)][:1]
    if any(map(has_differences, rankings)):
        notes.append(difference_note(rankings, selection.name))
    notes += [BOLD_NOTE] * bool(bold) + merge_verdicts(verdicts)
    notes += make_footnotes(selection.summaries(selection.outcomes), selection.name)
    metrics = [selection.time_metric, final] if selection.shows_times else [final]
    return TextTable(
        list(columns),
        rows,
        bold=bold,
        caption=make_caption(selection, metrics),
        notes=notes + selection.caveats(),
        label=make_label(selection),
    )


def _make_columns(
    selection: MethodSelection, final: str, final_title: str
) -> dict[str, Callable[[Outcome], str]]:
    """Return by column title the function that gives a method's cell."""

    def get_name(outcome: Outcome) -> str:
        parameter = parameter_text(selection.summary(outcome)).replace(",", ", ")
        return selection.name(outcome.method) + (f" ({parameter})" if parameter else "")

    rankings = [selection.ranking(outcome) for outcome in selection.outcomes]
    columns: dict[str, Callable[[Outcome], str]] = {
        "Method": get_name,
        "Stepsize": lambda o: stepsize_text(selection.summary(o)),
    }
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
    return columns


def _tabulate_scenarios(selection: MethodSelection) -> TextTable:
    """Return a table of final values with one row per method and one column per scenario.

    If there are enough seeds for intervals, the differences follow in a second block of rows.
    """
    groups = {group[0].scenario.label: group for group in selection.contests()}
    rankings = [selection.ranking(group[0]) for group in groups.values()]
    rows = [[name] for name in selection.labels.values()]
    differences = {method: [name] for method, name in selection.labels.items()}
    bold = set()
    for j, ranking in enumerate(rankings, 1):
        for i, method in enumerate(selection.labels):
            outcome = ranking.outcomes.get(method)  # an interrupted comparison may lack it
            rows[i].append(selection.cell(outcome, selection.metric) if outcome else "—")
            differences[method].append(difference_text(ranking, method) if outcome else "—")
            if outcome and is_bold(ranking, outcome.same_as or method):
                bold.add((i, j))
    notes = [BOLD_NOTE] * bool(bold)
    differences.pop(rankings[0].baseline, None)
    if differences and any(ranking.has_verdict for ranking in rankings):
        rows += [["Difference"], *differences.values()]
        notes.append(difference_note(rankings, selection.name))
    verdicts = {
        label: selection.ranking(group[0]).sentences(selection.name) + selection.remarks(group)
        for label, group in groups.items()
    }
    return TextTable(
        ["Method", *groups],
        rows,
        bold=bold,
        caption=make_caption(selection, [selection.metric]),
        notes=notes + selection.caveats() + merge_verdicts(verdicts),
        label=make_label(selection),
    )


def merge_verdicts(verdicts: dict[str, list[str]]) -> list[str]:
    """Return the sentences that all rankings share, then the others after their headings."""
    first = next(iter(verdicts.values()))
    shared = [sentence for sentence in first if all(sentence in v for v in verdicts.values())]
    headings: dict[str, list[str]] = {}
    for heading, sentences in verdicts.items():
        if text := " ".join(sentence for sentence in sentences if sentence not in shared):
            headings.setdefault(text, []).append(heading)
    return shared + [f"{'; '.join(names)}: {text}" for text, names in headings.items()]


def target_heading(outcome: Outcome) -> str:
    """Return a heading that names the scenario and the target of `outcome`."""
    return f"{outcome.scenario.label}, target: {describe_target(outcome)}".removeprefix(", ")


def make_label(selection: MethodSelection) -> str:
    """Return a LaTeX label that stays the same if the run is repeated or extended."""
    first = selection.outcomes[0]
    words = [first.scenario.problem.partition(",")[0], *first.settings, selection.metric]
    return "-".join(re.findall("[a-z0-9]+", " ".join(words).lower()))


def tidy_csv(selection: MethodSelection) -> str:
    """Return the results as CSV, one row per seed, with each method's display name and verdict.

    The rows keep the order of the run's methods, because programs read them by position.
    """
    outcomes = selection.outcomes
    recipes = [replace(outcome, method=selection.recipe(outcome)) for outcome in outcomes]
    columns = tidy_table(recipes, selection.time_metric)
    for name, values in columns.items():
        columns[name] = [setting_text(v) if isinstance(v, list | tuple) else v for v in values]
    for outcome in outcomes:
        ranking, summary = selection.ranking(outcome), selection.summary(outcome)
        speedup = ranking.speedup(outcome.method)
        low, high = (speedup and speedup.interval) or (math.nan, math.nan)
        equal_within = speedup.equal_within if speedup else None
        row = {
            "method_label": selection.name(outcome.method),
            "stepsize_edge": summary.edge,
            "parameter_edge": summary.parameter_edge,
            "speedup": speedup.value if speedup else math.nan,
            "speedup_bound": speedup.bound if speedup else "",
            "speedup_low": low,
            "speedup_high": high,
            "verdict": (speedup and speedup.verdict) or "",
            "unbeaten": outcome.method in ranking.unbeaten if ranking.has_verdict else "",
            "winner": outcome.method == ranking.winner,
            "equal_within": math.nan if equal_within is None else equal_within,
            "same_as": outcome.same_as or "",
            "miss": outcome.miss or "",
            "n_seeds": outcome.n_seeds,
        }
        for name, value in _make_summary_columns(selection, outcome).items():
            row[f"result_{name}" if name in outcome.settings else name] = value
        for name, value in row.items():
            columns.setdefault(name, []).extend([value] * len(outcome.seeds))
    return format_csv(columns, zip(*columns.values(), strict=True))


def _make_summary_columns(selection: MethodSelection, outcome: Outcome) -> dict[str, object]:
    """Return the medians, difference and sentences that the tables print for one method."""
    ranking = selection.ranking(outcome)
    reference = get_reference(ranking)
    difference = ranking.difference(outcome.method, reference)
    low, high = (difference and difference.interval) or (math.nan, math.nan)
    final = outcome.measure.name if selection.is_time else selection.metric
    return {
        "baseline": ranking.baseline if ranking.baseline in ranking.outcomes else "",
        "median_time": outcome.median_time,
        "median_final": outcome.spread(final)[0],
        "accuracy_name": get_accuracy_name(outcome.scenario) or "",
        "difference": difference.value if difference else math.nan,
        "difference_low": low,
        "difference_high": high,
        "difference_to": reference if difference else "",
        "difference_verdict": (difference and difference.verdict) or "",
        "conclusion": " ".join(ranking.sentences()),
        "remarks": " ".join(list_remarks(ranking, selection.summaries([outcome]))),
    }
