"""Running the tuned methods on the reporting seeds, and following up on their ranking."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from asgrad.errors import AsgradError
from asgrad.experiments.comparison.findings.outcomes import Outcome, make_outcomes
from asgrad.experiments.comparison.findings.records import Cell, make_cells
from asgrad.experiments.comparison.findings.tuning_records import Tuning
from asgrad.experiments.comparison.measuring import follow_up
from asgrad.experiments.comparison.measuring.lanes import Key, unite_stepsizes
from asgrad.experiments.comparison.measuring.run_start import find_start, get_start_key
from asgrad.experiments.comparison.measuring.selection import TIME_METRICS
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.experiments.comparison.replays.executor import ReplayChunk, Search
from asgrad.experiments.comparison.running.simulation import check_messages
from asgrad.experiments.comparison.tuning.halving import MethodSearch
from asgrad.experiments.comparison.tuning.session import (
    Findings,
    ReportedRuns,
    Session,
    TunedMethod,
)
from asgrad.experiments.comparison.variants.client_recipes import as_given
from asgrad.experiments.comparison.variants.named_recipes import describe_names
from asgrad.experiments.comparison.verdicts.verdict import Ranking
from asgrad.methods.parts.schedules.run_limits import is_decay
from asgrad.methods.recipes import Recipe


class NeededRun(NamedTuple):
    """A run of a tuned method on one seed that an open pair needs."""

    method: str
    seed: int
    stepsizes: list[float]


def report(session: Session, findings: Findings, given: Recipe, search: MethodSearch) -> Search:
    """Run the settings that `search` chose on the reporting seeds, and add them to `findings`.

    The user's own stepsizes are all reported, beside the chosen one, except with `tuning_runs`.
    """
    plan, settings = search.plan, search.get_settings()
    recipe = search.get_recipe(search.best.value)
    settings = settings._for_training(describe_names([given]), as_given(recipe))
    listed = plan.extra_stepsizes if plan.user_grid is None else plan.user_grid
    stepsizes = unite_stepsizes(
        [np.array([search.best.stepsize]), listed[:0] if plan.is_short else listed]
    )
    requests = [_request(session, findings, given.label, recipe, s, stepsizes) for s in plan.seeds]
    tuned = findings.tuned[given.label] = TunedMethod(recipe, settings, search.trials, requests)
    yield [_measure(session, findings, tuned, request) for request in requests]
    findings.reported[given.label] = ReportedRuns(
        [session.pool.get(request.key, stepsizes) for request in requests],
        [request.trace for request in requests],
        None if settings.stepsize is None else stepsizes.tolist().index(settings.stepsize),
    )


def list_cells(session: Session, findings: Findings) -> list[Cell]:
    """Return the final values and times of all methods on the first reporting seeds."""
    plan, cells = session.plan, []
    for method in (recipe.label for recipe in plan.recipes):
        runs = findings.reported[method]
        for request, result in zip(findings.tuned[method].requests, runs.results, strict=True):
            seed, start = request.key.seed, find_start(session.pool.results, request.key)
            cells += make_cells(
                findings.scenario, method, seed, result, request.trace, runs.best, plan.rule, start
            )
    return cells


def rank(session: Session, findings: Findings, cells: list[Cell]) -> Ranking:
    """Return the verdict for the first target, from `cells` and the follow-up runs so far."""
    plan, scenario = session.plan, findings.scenario
    labels = [recipe.label for recipe in plan.recipes]
    results = {
        Key(scenario.name, label, seed): result
        for label in labels
        for seed, result in zip(plan.seeds, findings.reported[label].results, strict=True)
    }
    settings = [findings.tuned[label].settings for label in labels]
    trials = [trial for label in labels for trial in findings.tuned[label].trials]
    outcomes = make_outcomes(
        scenario,
        next(iter(scenario.targets), math.nan),
        cells,
        results,
        rule=plan.rule,
        horizon=plan.horizon,
        tuning=Tuning([], settings, trials, {}, {}, {}, session.make_follow_up()),
        get_time=lambda cell: next(iter(cell.times_to_target), math.inf),
    )
    return Ranking.from_outcomes(outcomes, plan.rule.criterion)


def list_needed(
    plan: ComparisonPlan, ranking: Ranking, neighbors: Mapping[str, list[float]]
) -> list[NeededRun]:
    """Return the runs that open pairs need: at the `neighbors` of a stepsize, or on more seeds."""
    seeds = [*plan.seeds, *plan.further_seeds]
    at_neighbors = [
        NeededRun(method, seed, neighbors[method])
        for method, n_seeds in ranking.find_unchecked().items()
        for seed in seeds[:n_seeds]
    ]
    return at_neighbors or [
        NeededRun(method, seed, [ranking.outcomes[method].stepsize])
        for method, n_seeds in ranking.find_unsettled().items()
        for seed in seeds[ranking.outcomes[method].n_seeds : n_seeds]
    ]


def run_needed(session: Session, findings: Findings, needed: Sequence[NeededRun]) -> list[Search]:
    """Return searches that each take one `needed` run at a time, so that few traces exist."""

    def take(waiting: Iterator[NeededRun]) -> Search:
        for method, seed, stepsizes in waiting:
            tuned = findings.tuned[method]
            request = _request(session, findings, method, tuned.recipe, seed, np.array(stepsizes))
            tuned.follow_up_keys.add(request.key)
            yield [_measure(session, findings, tuned, request)]

    shared = iter(needed)
    return [take(shared) for _ in range(min(2 * session.pool.count_slots(), len(needed)))]


def extend_misses(
    session: Session, findings: Findings, missed: Sequence[Outcome]
) -> list[ReplayChunk]:
    """Return the longer runs of the methods that `missed` the target."""
    horizon, requests = follow_up.extend_horizon(session.plan.horizon), []
    for outcome in missed:
        if outcome.same_as or math.isnan(outcome.stepsize):
            continue
        tuned = findings.tuned[outcome.method]
        quiet = follow_up.get_quiet_stepsize(outcome.stepsize)
        stepsizes = np.array([quiet, *follow_up.get_extended_stepsizes(outcome.stepsize)])
        with suppress(AsgradError):  # a run this long may be refused; the miss stays unexplained
            for seed in session.plan.seeds[: follow_up.N_EXTENDED_SEEDS]:
                key = Key(findings.scenario.name, horizon.run_label(tuned.recipe.label), seed)
                trace = session.simulator.get(key.scenario, tuned.recipe, seed, horizon)
                tuned.has_ended_schedule = is_decay(tuned.recipe.schedule)
                tuned.follow_up_keys.add(key)
                request = ReplayChunk(key, trace, tuned.recipe, seed, stepsizes, horizon)
                requests.append(request._replace(method=outcome.method))
    return requests


def _request(
    session: Session, findings: Findings, method: str, recipe: Recipe, seed: int,
    stepsizes: np.ndarray,
) -> ReplayChunk:  # fmt: skip
    """Return the request to run the tuned `recipe` of `method` on a reporting seed."""
    key, horizon = Key(findings.scenario.name, recipe.label, seed), session.plan.horizon
    if key in session.traces:
        trace = check_messages(recipe, session.traces[key])
    else:  # a setting that dropped no message in tuning may still drop one on a few other seeds
        trace = session.simulator.get_unchecked(key.scenario, recipe, seed, horizon)
    return ReplayChunk(key, trace, recipe, seed, stepsizes, horizon, method=method)


def _measure(
    session: Session, findings: Findings, tuned: TunedMethod, request: ReplayChunk
) -> Search:
    """Replay a reporting run. Exports may ask for either kind of time, so both are measured."""
    tuned.follow_up_keys.add(get_start_key(request.key))  # its densely evaluated start
    rules = [replace(session.plan.rule, criterion=name) for name in TIME_METRICS]
    return session.pool.measure(
        request, rules, findings.scenario.targets if session.plan.measures_starts else []
    )
