"""Building the record of a comparison's setup from the objects that ran."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Any

import numpy as np

from asgrad import times as time_models
from asgrad._base.catalog import catalogue
from asgrad._base.settings import DEFAULT, GIVEN, TUNED, Component, Setting, read_fields, to_plain
from asgrad._base.specs import label_name
from asgrad.errors import AsgradError, pluralize
from asgrad.experiments.comparison.findings.records import Scenario
from asgrad.experiments.comparison.findings.setup_record import (
    APPLIED,
    AVERAGING,
    CLIENTS,
    DRAWS,
    MEAN_MODEL,
    PER_GRADIENT,
    PER_JOB,
    PER_UNTIMED_JOB,
    PROBLEM,
    PROTOCOL,
    RECIPE,
    TIMES,
    Subject,
)
from asgrad.experiments.comparison.planning.job_times import draws_per_gradient, is_random
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.experiments.comparison.planning.run_counts import count_short_runs
from asgrad.experiments.comparison.tuning.session import ReportedRuns
from asgrad.experiments.comparison.variants.momentum import takes_plain_steps
from asgrad.experiments.comparison.verdicts.few_runs import FEW_SEEDS
from asgrad.experiments.comparison.verdicts.speedup import MIN_SEEDS
from asgrad.kernels import is_builtin
from asgrad.methods import TimedRounds
from asgrad.methods.parts.encoders import PrivateMomentum
from asgrad.methods.parts.optimizers import DelayedNesterov
from asgrad.methods.recipes import Alone, Recipe
from asgrad.methods.recipes.learner_rules import never_waits
from asgrad.methods.recipes.round_length import STEPS, find_steps
from asgrad.methods.recipes.settings import read_recipe
from asgrad.problems.derived_settings import read_features, read_initial_model
from asgrad.problems.fingerprint import hash_arrays
from asgrad.problems.score_inputs import describe_inputs
from asgrad.problems.settings import make_checksum, read_object, read_problem
from asgrad.times import (
    AnyTimes,
    Availability,
    Condition,
    Fixed,
    Measured,
    ServerTime,
)
from asgrad.times.transfers import Direction


def record_scenario(
    plan: ComparisonPlan,
    scenario: Scenario,
    fingerprint: Mapping[str, str],
    finished: Mapping[str, ReportedRuns],
    grid: str,
) -> list[Subject]:
    """Return the protocol, problem, worker times and clients of the `finished` methods."""
    name = scenario.name
    problem = plan.problems[name]
    parts = [Component(PROBLEM, type(problem).__name__, read_problem(problem, fingerprint))]
    parts += [
        _read_smoothness(plan, scenario),
        *read_features(problem),
        read_initial_model(problem),
    ]
    times = plan.times[name]
    timing = read_times(times, plan.n_workers)
    if rule := _find_draw_rule(times, plan.recipes, finished):
        timing.append(Component(DRAWS, rule))
    subjects = [
        Subject(name, PROTOCOL, plan.protocol, _read_protocol(plan, scenario, grid)),
        Subject(name, PROBLEM, scenario.describe(fingerprint), parts),
        Subject(name, TIMES, times.label, timing),
    ]
    if plan.clients:
        options = {key: s for key, s in read_fields(plan.clients).items() if s.source == GIVEN}
        subjects.append(
            Subject(name, CLIENTS, str(plan.clients), [Component(CLIENTS, "", options)])
        )
    return subjects


def record_recipe(
    plan: ComparisonPlan, scenario: str, given: Recipe, chosen: Recipe, runs: ReportedRuns
) -> Subject:
    """Return the stepsize, the parts and the work of `chosen`, the tuned form of `given`."""
    own = plan.for_method(given)
    is_fixed = own.user_grid is not None and own.user_grid.size == 1 and not own.max_extensions
    stepsize = "diverged" if runs.best is None else float(runs.results[0].stepsizes[runs.best])
    space = plan.get_parameters(scenario, given)
    adds_momentum = space.adds_momentum and runs.best is not None
    tuned = space.names if adds_momentum or chosen is not given else []
    parts = read_recipe(given, chosen, tuned, plan.n_workers, runs.traces)
    if space.round_length and tuned:
        _retitle_steps(parts, given)
    if adds_momentum and (space.has_forms or takes_plain_steps(given, plan.n_workers)):
        _record_momentum(parts, given, chosen, tuned[-1], has_forms=space.has_forms)
    counts = {
        "steps": [trace.n_steps for trace in runs.traces],
        "jobs": [trace.summary.n_computed for trace in runs.traces],
        "gradients": [trace.n_gradients for trace in runs.traces],
    }
    if plan.horizon.gradients or plan.horizon.jobs:  # a round may be incomplete, or a job dropped
        used = [t.jobs.work[np.unique(t.contributions.job)] for t in runs.traces]
        counts[APPLIED] = [int(work.sum()) for work in used]
    medians = {name: round(float(np.median(values))) for name, values in counts.items()}
    components = [
        Component("run", "", {"stepsize": Setting(stepsize, GIVEN if is_fixed else TUNED)}),
        *parts,
        *_read_own_times(plan, scenario, chosen),
        _make_unmarked("median per run", medians),
    ]
    if any(trace.header.own_models for trace in runs.traces):
        components.append(MEAN_MODEL)
    return Subject(scenario, RECIPE, given.label, components)


def _retitle_steps(parts: list[Component], given: Recipe) -> None:
    """Give the derived steps in `parts` the title that they have in all recipes."""
    owner, name = find_steps(given)
    settings = next(part for part in parts if part.name == label_name(owner)).settings
    settings[name] = settings[name]._replace(title=STEPS)


def _read_own_times(plan: ComparisonPlan, scenario: str, recipe: Recipe) -> list[Component]:
    """Return what the times of `recipe` have besides those of its scenario."""
    sized = plan.sized_times(scenario, recipe)
    if isinstance(recipe.named, Alone):
        return [_read_part("times of the fastest worker", sized)]
    return _read_message_sizes(plan.times[scenario], sized)


def _record_momentum(
    parts: list[Component], given: Recipe, chosen: Recipe, title: str, *, has_forms: bool
) -> None:
    """Mark the momentum that tuning chose in `parts`, under a title that names its form."""
    settings = next(part for part in parts if part.role == "optimizer").settings
    momentum = getattr(chosen.optimizer, "momentum", 0)
    if given.encoder is None and isinstance(chosen.encoder, PrivateMomentum):
        momentum, title = chosen.encoder.momentum, "worker momentum"
        if "momentum" in settings:  # Adam gave it to the workers
            settings["momentum"] = Setting(0.0, TUNED)
        settings = {"nesterov": Setting(True, TUNED)}
        parts.append(Component("encoder", PrivateMomentum.name, settings))
    elif isinstance(chosen.optimizer, DelayedNesterov):
        title = "delayed momentum"
        settings["every"] = Setting(chosen.optimizer.every, TUNED, "every")
        settings["share"] = settings["share"]._replace(title="")  # the user did not add this part
    elif momentum and has_forms:
        title = "server momentum"
    settings["momentum"] = Setting(momentum, TUNED, title)


def read_times(times: AnyTimes, n_workers: int) -> list[Component]:
    """Return the time model and its conditions, with a checksum of what they read from files."""
    model, *others = times.components
    components = [_read_part("times", model)]
    for part in others:
        if isinstance(part, Direction):
            components.append(link := _read_part(part.about, part.times))
            for name, setting in read_fields(part).items():
                if not name.startswith("times") and setting.source == GIVEN:
                    link.settings[f"link.{name}"] = setting
        elif not isinstance(part, AnyTimes):
            components.append(_read_part("condition", part))
    with suppress(AsgradError):  # a file was removed after the last simulation
        if digest := _hash_files(model, others, n_workers):
            components.append(Component("files", "", {"checksum": make_checksum(digest)}))
    return components


def _read_part(role: str, part: object) -> Component:
    name = label_name(part)
    if not is_builtin(type(part)) and name in catalogue(time_models):
        name = f"{type(part).__name__}({name})"  # captions would describe the built-in model
    return Component(role, name, read_object(part, is_stateful=True))


def _hash_files(model: Any, others: Sequence[object], n_workers: int) -> str:
    """Return a digest of what worker times read from files, if any, without running users' code."""
    model = model if is_builtin(type(model)) else Fixed()
    builtin = [part for part in others if is_builtin(type(part))]
    if not any(isinstance(part, Measured | Availability) for part in (model, *builtin)):
        return ""
    outages = (p for p in builtin if isinstance(p, Condition) and p.about == Availability.about)
    clock = model.begin(n_workers, 0)
    for condition in outages:
        clock = condition.with_names(clock.names).add_to(clock, n_workers)
    links = [part.begin(n_workers, 0).scales for part in builtin if isinstance(part, Measured)]
    return hash_arrays([clock.scales, clock.changes.moments, clock.changes.own["end"], *links])


def describe_protocol(plan: ComparisonPlan) -> list[str]:
    """Return one statement each on the tuning, the measurement and the verdict."""
    rule = plan.rule
    if not plan.tuning_seeds:
        tuning = "Each method is reported at its best stepsize, on the seeds that chose it."
    elif count_short_runs(plan):
        runs = pluralize(plan.options.tuning_runs or 0, "full run")
        tuning = f"Each method was tuned in at most {runs}, on one seed that is not reported."
    elif any(map(plan.has_choice, plan.recipes)):
        search = " by the precise search (precise=True)," * plan.is_precise
        tuning = f"The values marked as tuned were chosen{search} on seeds that are not reported."
    else:
        tuning = "Nothing was tuned, because each method had one candidate."
    if not rule.by_time:
        measure = f"final metric, the median over its last {rule.window:.0%} of evaluations"
    elif rule.sustained:
        measure = "simulated time from which its smoothed curve stays at the target"
    else:
        measure = "simulated time at which it first meets the target"
    if len(plan.seeds) < (fewest := FEW_SEEDS if plan.is_short else MIN_SEEDS):
        verdict = f"Results are medians over the seeds; a verdict would need {fewest} of them."
    elif plan.is_short:
        verdict = (
            f"Results are medians over {len(plan.seeds)} runs per method. A winner must beat every "
            "other method in a paired t test, whose interval allows for imperfect tuning."
        )
    else:
        verdict = (
            "Results are medians over the seeds, and a winner must beat every other method in a "
            "test that pairs the runs by seed"
        )
        verdict += "; close pairs get further seeds." if plan.further_seeds else "."
        if not plan.is_grid and any(map(plan.has_choice, plan.recipes)):
            allowance = plan.stages[0].allowance
            subject = "speed-up allows a" if rule.by_time else "difference allows a budget"
            verdict += (
                f" The interval of a {subject} factor of {allowance:g} for imperfect "
                "tuning if either method was tuned."
            )
    return [tuning, f"A run is scored by the {measure}.", verdict]


def _read_protocol(plan: ComparisonPlan, scenario: Scenario, grid: str) -> list[Component]:
    goal: dict[str, Any] = {
        "criterion": scenario.rename(plan.rule.criterion),
        "metric": scenario.rename(plan.rule.metric_name),
        "window": plan.horizon.budget_share(plan.rule.window),
    }
    seeds = {"reported": _format_seeds(plan.seeds), "further": _format_seeds(plan.further_seeds)}
    # The budget, the clients, the recipes and the stepsizes have their own components.
    shown = {*vars(plan.horizon), CLIENTS, "tune_momentum", "momentum_forms", "max_grid_extensions"}
    stored = plan.options.to_stored("fixed", "inherited", "extended")
    options = {key: value for key, value in stored.items() if key not in shown}
    components = [
        _make_unmarked(PROTOCOL, options, plan.protocol),
        _make_unmarked("budget", asdict(plan.horizon) | {"average": None}),
        *[AVERAGING] * plan.horizon.average,
        _make_unmarked("ranking", goal),
        _make_unmarked("seeds", seeds),
        Component("stepsizes", grid),
    ]
    problem = plan.problems[scenario.name]
    if score := problem._own_metric:
        components.append(Component("input of the metric", describe_inputs(problem, score)))
    if scenario.is_target_requested:
        target = {"value": scenario.targets or None, "rule": scenario.target_source}
        components.append(_make_unmarked("target", target))
    if plan.tuning_seeds and any(map(plan.has_choice, plan.recipes)):
        count = "one other seed" if plan.is_short else f"up to {len(plan.tuning_seeds)} other seeds"
        components.append(Component("tuning seeds", count))
    if scenario.redraw_note:
        components.append(Component("data", scenario.redraw_note))
    return components


def _read_smoothness(plan: ComparisonPlan, scenario: Scenario) -> Component:
    """Return the L that places the default stepsizes, and how it was obtained."""
    value = float(plan.constants[scenario.name].smoothness)
    if not np.isfinite(value):
        return Component("smoothness", "not known")
    source = scenario.smoothness_source
    if np.isnan(scenario.smoothness):
        source = "not known, so tuning uses the initial curvature, rounded to a power of 4"
    return _make_unmarked("smoothness", {"L": value}, source)


def _format_seeds(seeds: list[int]) -> str | None:
    if len(seeds) > 2 and (np.diff(seeds) == 1).all():
        return f"{seeds[0]} to {seeds[-1]}"
    return "/".join(map(str, seeds)) or None


def _make_unmarked(role: str, values: Mapping[str, object], name: str = "") -> Component:
    settings = {key: Setting(to_plain(x)) for key, x in values.items() if x is not None}
    return Component(role, name, settings)


def _read_message_sizes(times: AnyTimes, sized: AnyTimes) -> list[Component]:
    """Return the fields of `times` that were filled in for a recipe and a model."""
    sizes = {}
    parts = ([c for c in t.components if not isinstance(c, ServerTime)] for t in (times, sized))
    for before, after in zip(*parts, strict=False):  # only `sized` has an implied server
        if isinstance(after, Direction):
            n_bytes = np.round(np.asarray(after.share) * (after.size or 0), 3)
            sizes[after.name] = Setting(to_plain(n_bytes), DEFAULT)
            continue
        given = read_fields(before)
        for name, setting in read_fields(after).items():
            if setting != given.get(name):
                sizes[name] = Setting(setting.value, DEFAULT)
    return [Component("bytes per message", "", sizes)] if sizes else []


def _find_draw_rule(
    times: AnyTimes, recipes: Sequence[Recipe], finished: Mapping[str, ReportedRuns]
) -> str:
    """Return how the jobs of several gradients were timed; empty if that made no difference."""
    timed = [
        recipe
        for recipe in recipes
        if recipe.label in finished
        and any((trace.jobs.work > 1).any() for trace in finished[recipe.label].traces)
    ]
    if not (timed and is_random(times)):
        return ""
    if draws_per_gradient(times) or all(map(never_waits, timed)):
        return PER_GRADIENT
    return PER_UNTIMED_JOB if any(isinstance(r.method, TimedRounds) for r in timed) else PER_JOB
