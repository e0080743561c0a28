"""The remarks on methods that were not tuned or tuned to an edge, made no progress or diverged."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from typing import Any

from asgrad._base.notes import join_notes, with_advice
from asgrad._base.settings import GIVEN, TUNED
from asgrad._display.labels import client_names
from asgrad.errors import pluralize
from asgrad.experiments.comparison.findings.records import (
    ComparisonLike,
    MethodSummary,
    summarize_methods,
)
from asgrad.experiments.comparison.findings.setup_record import RECIPE, SetupRecord, read_record
from asgrad.experiments.comparison.measuring.selection import SUSTAINED
from asgrad.experiments.comparison.planning.precise_needs import ACCEPTS_PRECISE
from asgrad.experiments.comparison.variants.momentum import SERVER_ONLY_NOTE, is_plain_sgd
from asgrad.experiments.comparison.verdicts.few_runs import MORE_RUNS
from asgrad.experiments.comparison.verdicts.verdict import Ranking
from asgrad.experiments.comparison.views.labels import get_scenario, rank_scenarios
from asgrad.methods import Minibatch, Sync

_STEPSIZE = ("run", "stepsize")  # the role of its component in the setup record, and its name
_CLIENT_RATES = ("work", "stepsize"), ("correction", "local_stepsize")
_TIE_HINT = "precise=True (--precise) can find smaller leads, at several times the cost."
_OVER_SELECTION_HINT = (
    "The synchronous rival waits for all clients of a round. Add m-sync, which is FedAvg with "
    "over-selection: it drops the slowest clients, and is often the stronger baseline."
)


def list_remarks(
    ranking: Ranking, summaries: Sequence[MethodSummary], name: Callable[[str], str] = str
) -> list[str]:
    """Return all remarks on the methods of `summaries`, for an output without asterisks."""
    return describe_edges(summaries, name) + describe_failures(ranking, summaries, name)


def describe_given_stepsizes(
    records: Sequence[SetupRecord], name: Callable[[str], str] = str
) -> str:
    """Return, for example, "learning rate of sync"; empty if none was given or nothing tuned."""
    settings = [
        (recipe.label, (component.role, key), setting.source)
        for record in records
        for recipe in record.select(RECIPE)
        for component in recipe.components
        for key, setting in component.settings.items()
    ]
    given = dict.fromkeys(
        method for method, key, source in settings if key == _STEPSIZE and source == GIVEN
    )
    if not given or all(source != TUNED for *_, source in settings):
        return ""
    has_two = any(m in given and key in _CLIENT_RATES and s == TUNED for m, key, s in settings)
    rate = "server rate" if has_two else "learning rate"
    if all(method in given for method, *_ in settings):  # only other parameters were tuned
        return f"{rate}s"
    return f"{rate}{'s' * (len(given) > 1)} of {', '.join(map(name, given))}"


def lacks_momentum(comparison: ComparisonLike) -> bool:
    """Return True if the setup record shows that all recipes took plain SGD steps."""
    record = read_record(comparison.origin)
    return record is not None and all(is_plain_sgd(r.components) for r in record.select(RECIPE))


def tunes_momentum(comparison: ComparisonLike) -> bool:
    """Return True if `comparison` ran with `tune_momentum`."""
    return bool(comparison.origin.get("identity", {}).get("tune_momentum"))


def describe_forms(comparison: ComparisonLike) -> list[str]:
    """Return the caveat of a comparison that tuned momentum only on the server."""
    is_limited = (
        tunes_momentum(comparison) and "momentum_forms" not in comparison.origin["identity"]
    )
    return [SERVER_ONLY_NOTE] * is_limited


def has_clients(comparison: ComparisonLike) -> bool:
    """Return True if `comparison` ran with `Clients`."""
    return "clients" in comparison.origin.get("identity", {})


def with_client_names[**P, T](draw: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function that names the methods of its first argument, a comparison."""

    @wraps(draw)
    def named(*args: P.args, **kwargs: P.kwargs) -> T:
        comparison: Any = args[0] if args else kwargs["comparison"]
        with client_names(has_clients(comparison)):
            return draw(*args, **kwargs)

    return named


def suggest_over_selection(comparisons: Iterable[ComparisonLike]) -> list[str]:
    """Return the hint at `m-sync` if asynchrony beat only rounds that wait for all clients."""
    for run in filter(has_clients, comparisons):
        record = read_record(run.origin)
        recipes = record.select(RECIPE) if record else ()
        rules = {r.label: p.name for r in recipes for p in r.components if p.role == "method"}
        for ranking, *_ in rank_scenarios(run):
            summaries = summarize_methods(get_scenario(ranking), run.cells, run.rule, run.tuning)
            synchronous = {summary.method for summary in summaries if not summary.tau_max > 0}
            have_lost = ranking.has_verdict and synchronous.isdisjoint(ranking.unbeaten)
            kinds = {rules.get(method) for method in synchronous}
            if have_lost and kinds and kinds <= {Sync.name, Minibatch.name}:
                return [_OVER_SELECTION_HINT]
    return []


def suggest_precise(
    comparisons: Iterable[ComparisonLike], rankings: Iterable[Ranking]
) -> list[str]:
    """Return the hint at `precise` after a tie by time."""
    is_possible = all(run.origin.get("asked", {}).get(ACCEPTS_PRECISE) for run in comparisons)
    has_tie = any(r.criterion == SUSTAINED and r._find_close()[1:] for r in rankings)
    return [_TIE_HINT] * (is_possible and has_tie)


def describe_edges(
    summaries: Sequence[MethodSummary], name: Callable[[str], str] = str
) -> list[str]:
    """Return the sentences on stepsizes and parameters at the edge of their ranges."""
    remarks: list[str] = []
    for field, subject in (("edge", "stepsize"), ("parameter_edge", "parameter")):
        parts = []
        for edge in ("smallest", "largest"):
            methods = [name(s.method) for s in summaries if s.helps and getattr(s, field) == edge]
            if methods:
                parts.append(f"the {edge} tried ({', '.join(dict.fromkeys(methods))})")
        if parts:
            finding = f"The best {subject} is {' or '.join(parts)}"
            if subject == "stepsize":
                advice = MORE_RUNS if any(s._is_short for s in summaries) else "try a wider grid"
                remarks.append(with_advice(finding, advice, "; "))
            else:
                remarks.append(f"{finding}; one beyond may be better.")
    return remarks


def make_footnotes(
    summaries: Sequence[MethodSummary], name: Callable[[str], str] = str
) -> list[str]:
    """Return the footnotes to the asterisks of `tabulate_tuned`."""
    return [join_notes("*", remark) for remark in describe_edges(summaries, name)]


def describe_failures(
    ranking: Ranking, summaries: Sequence[MethodSummary], name: Callable[[str], str] = str
) -> list[str]:
    """Return the sentences on the methods of `summaries` that made no progress or diverged."""
    first = next(iter(ranking.outcomes.values()))
    metric = first.measure
    converged = [summary for summary in summaries if not math.isnan(summary.stepsize)]
    stuck = [summary for summary in converged if not summary.helps and summary.n_steps]
    start = metric.sign * first.scenario.start[metric.name]
    has_moved = any(metric.sign * getattr(summary, metric.name) < start for summary in stuck)
    amount = "Almost no" if has_moved else "No"
    where = "the chosen" if first.held_out else "any"
    unstable = []
    for summary in converged:
        finals = ranking.outcomes[summary.method].all_finals(metric.name)
        if n_diverged := sum(map(math.isnan, finals)):
            unstable.append(f"{name(summary.method)} ({pluralize(n_diverged, 'seed')})")
    findings = {
        f"{amount} improvement in {metric.words} at {where} stepsize": [
            name(s.method) for s in stuck
        ],
        "No step was taken before the run ended": [
            name(s.method) for s in converged if not s.n_steps
        ],
        "Diverged at every stepsize": [name(s.method) for s in summaries if math.isnan(s.stepsize)],
        "Diverged at the chosen stepsize": unstable,
    }
    return [f"{finding}: {', '.join(names)}." for finding, names in findings.items() if names]
