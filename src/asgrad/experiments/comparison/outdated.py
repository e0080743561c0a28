"""Resuming a stored comparison whose rules have been corrected since it was computed.

`_base.migrations` lists the corrections that apply to a run. The rules behind them are gone, so:

- a finished run is *final*. Repeating its call and code returns the stored result, and any other
  call raises, because tuning again would replace that result;
- an unfinished run continues under the current rules. `ComparisonWriter.check` drops the replays
  that no longer apply.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._base.defaults import is_default
from asgrad._base.migrations.configs import RETIRED_PROTOCOLS
from asgrad._base.migrations.recipes import with_given_length, with_stored_defaults
from asgrad._base.secret_fields import hide_within
from asgrad._runs.folder import METADATA, final_path, unfinished_path
from asgrad.errors import AsgradError, warn
from asgrad.experiments.comparison import validation
from asgrad.experiments.comparison.planning.goal import AS_GIVEN
from asgrad.experiments.comparison.planning.initial_grid import parse_grid, parse_method_grids
from asgrad.experiments.comparison.planning.own_metric import apply_score
from asgrad.experiments.comparison.result import Comparison
from asgrad.experiments.comparison.running.code_record import take_digests
from asgrad.experiments.comparison.running.edited_code import Edits
from asgrad.experiments.comparison.settings import AUTO, ComparisonSettings, list_keys, read_options
from asgrad.experiments.comparison.storage import files
from asgrad.experiments.comparison.storage.writer import (
    ComparisonWriter,
    describe_mismatch,
    make_mismatch_error,
)
from asgrad.experiments.comparison.variants.client_recipes import with_clients
from asgrad.methods.parts.encoders.default_feedback import without_default_feedback
from asgrad.methods.recipes import Recipe, parse_recipe
from asgrad.methods.recipes.clients import parse_clients
from asgrad.problems import Problem
from asgrad.problems.fingerprint import fingerprint
from asgrad.problems.rereading import match_fingerprint, with_stored_steps
from asgrad.times.owner_matching import pair_with_owners


def is_final(path: Path) -> bool:
    """Return True if `path` holds a finished comparison with corrections that is not replaced."""
    folder = final_path(path)
    if not files.is_comparison(folder):
        return False
    working = unfinished_path(folder)
    if (working / METADATA).is_file() and files.read_comparison_metadata(working).get("replaces"):
        return False
    return bool(files.list_corrections(files.read_comparison_metadata(folder)))


def repeat(
    command: str, path: Path, settings: ComparisonSettings, edits: Edits | None = None
) -> Comparison:
    """Return the final comparison at `path`; raise if `settings` ask for anything else.

    Without a problem, `settings` hold only the options that were added to the stored ones.
    """
    folder, edits = final_path(path), edits or Edits(command)
    stored = Comparison.load(folder)
    corrections = files.list_corrections(stored.origin)
    if files.is_unfinished_comparison(working := unfinished_path(folder)):
        change = "an extension of it was interrupted"
        raise files.make_final_error(command, folder, corrections, change, working)
    if change := describe_change(stored, settings, edits):
        raise files.make_final_error(command, folder, corrections, change)
    check_code(folder, settings, edits)
    edits.reject_changes(folder, is_final=True)
    announce_stored(command, folder, corrections)
    asked = stored.origin["asked"]
    recipes = [_as_run(each, asked) for each in validation.parse_methods(command, settings.methods)]
    labels = set(map(with_stored_defaults, asked["methods"]))
    # The traces of a user's method need its class.
    return Comparison.load(folder, methods=[each for each in recipes if each.label in labels])


def check_code(folder: Path, settings: ComparisonSettings, edits: Edits) -> None:
    """Add the changes of the user's code since the final comparison in `folder` to `edits`."""
    metadata = files.read_comparison_metadata(folder)
    if settings.problem is None:
        return
    asked = metadata["asked"]
    _, problems = apply_score(settings, validation.checked_problems(settings.problem), asked)
    recipes = [_as_run(r, asked) for r in validation.parse_methods("compare", settings.methods)]
    with suppress(AsgradError):  # the current rules may reject these clients
        clients = parse_clients("compare", settings.clients)
        recipes = [with_clients(each, clients, next(iter(problems.values()))) for each in recipes]
    digests = take_digests(problems, settings.times, recipes)
    stored = hide_within(files.get_digests(metadata), "\n".join(digests))
    for recipe in recipes:
        edits.add(recipe.label, edits.list_changes(stored, digests, recipe.label))


def announce_stored(command: str, folder: Path, corrections: Iterable[str]) -> None:
    """Say that the result in `folder` is returned although the `corrections` apply to it."""
    warn(
        f"{command}: this is the stored result of {folder}. Its rules have since been corrected "
        f"({'; '.join(corrections)}), so a new run may give another result."
    )


def announce(command: str, folder: Path, writers: Sequence[ComparisonWriter]) -> None:
    """Say how the run in `folder` continues, if any of its checked `writers` has corrections."""
    if corrections := dict.fromkeys(text for writer in writers for text in writer.corrections):
        has_dropped = any(writer.has_dropped_replays for writer in writers)
        replays = "Its saved replays no longer apply, and are computed again"
        warn(
            f"{command}: {folder} began under rules that have since been corrected "
            f"({'; '.join(corrections)}), and continues under the current ones. "
            f"{replays if has_dropped else 'Its saved replays are reused'}."
        )


def check_unfinished(writer: ComparisonWriter, settings: ComparisonSettings) -> None:
    """Raise if a run with corrections is resumed with other problems, worker times or limits.

    Its identity may differ because of the corrections alone, so this checks what the user gave.
    """
    if writer.corrections and (mismatch := _describe_mismatch(writer.metadata, settings)):
        raise make_mismatch_error(writer.target, mismatch)


def describe_change(stored: Comparison, settings: ComparisonSettings, edits: Edits) -> str:
    """Say what `settings` add to the comparison `stored`, or change about it; "" if nothing.

    This builds no plan, because the current rules may reject or complete the settings differently.
    """
    if edits.recompute:
        return "this call asks to recompute a method"
    asked = stored.origin["asked"]
    score = stored.scenarios[0].score_name
    if isinstance(settings.metric, str) and score not in ("", settings.metric):
        return f"it ranks your own metric {score!r}"
    if mismatch := _describe_mismatch(stored.origin, settings):
        return f"it was run with {mismatch}"
    recipes = validation.parse_methods("compare", settings.methods)
    recipes = [_as_run(recipe, asked) for recipe in recipes]
    known = _list_labels(asked["methods"], asked)
    if labels := [recipe.label for recipe in recipes if recipe.label not in known]:
        return f"it lacks the method {labels[0]}"
    seeds = [] if settings.seeds is None else validation.checked_seeds(settings.seeds)
    is_retired = settings.protocol in RETIRED_PROTOCOLS and asked["protocol"] in RETIRED_PROTOCOLS
    extended = read_options(asked, "extended")
    are_same = {
        "seeds": set(seeds) <= set(asked["seeds"]) and settings.seed in (None, asked["seed"]),
        "stepsizes": _has_stepsizes(asked, settings, recipes),
        **{  # a stored null means that the value was not recorded
            name: getattr(settings, name) in (None, extended[name]) or asked.get(key, "") is None
            for name, key in list_keys("extended").items()
        },
        "protocol": settings.protocol in (None, asked["protocol"]) or is_retired,
        "metric": _has_metric(stored, settings),
        "target": _has_targets(stored, settings),
        "window": is_default(settings.window)
        or math.isclose(stored.horizon.evaluation_share(settings.window), stored.rule.window),
        "baseline": settings.baseline is None
        or _as_run(parse_recipe("compare", settings.baseline), asked).label
        in _list_labels([stored.scenarios[0].baseline or ""], asked),
    }
    changed = [name for name, is_same in are_same.items() if not is_same]
    return f"this call asks for other values of {' and '.join(changed)}" if changed else ""


def _as_run(recipe: Recipe, asked: Mapping[str, Any]) -> Recipe:
    """Return `recipe` with the omitted options as the stored run had them."""
    if recipe.label not in asked["methods"]:
        recipe = replace(recipe, encoder=without_default_feedback(recipe.encoder))
    return validation.as_stored(recipe, list(map(with_stored_defaults, asked["methods"])))


def _list_labels(stored: Sequence[str], asked: Mapping[str, Any]) -> set[str]:
    """Return the stored labels, and those that the same strings give with the current defaults."""
    stored = [with_given_length(label, asked) for label in stored]
    labels = set(map(with_stored_defaults, stored))
    for label in [*labels, *stored]:
        with suppress(AsgradError):  # a user's class has no string
            labels.add(parse_recipe("compare", label).label)
    return labels


def _has_stepsizes(
    asked: Mapping[str, Any], settings: ComparisonSettings, recipes: Sequence[Recipe]
) -> bool:
    merged: Sequence[Any] = parse_grid(settings.stepsizes, settings.extra_stepsizes, asked)
    own = parse_method_grids(settings.stepsizes, recipes, asked)
    saved: Sequence[Any] = parse_grid(None, None, asked)
    is_same = all(map(np.array_equal, merged, saved, strict=False))
    return is_same and own == asked.get("method_stepsizes", {})


def _has_metric(stored: Comparison, settings: ComparisonSettings) -> bool:
    """Return True if `settings` rank what `stored` did. The fingerprints identify a `Score`."""
    rule, given = stored.rule, stored.origin["asked"].get("goal", {}).get("metric")
    has_target = "target" in stored.origin["asked"].get("goal", {})  # which resuming keeps
    if settings.ranks_final_value and rule.by_time and not has_target:
        return False
    names = [given] if given else [rule.criterion, rule.metric_name]
    names.append(stored.scenarios[0].score_name)
    return not isinstance(settings.metric, str) or settings.metric in names


def _has_targets(stored: Comparison, settings: ComparisonSettings) -> bool:
    if settings.target is None:
        return True
    if isinstance(settings.target, str):
        first = stored.scenarios[0]
        is_default_target = first.is_target_requested and first.target_source != AS_GIVEN
        return settings.target == AUTO and is_default_target
    targets = set(np.ravel(settings.target).tolist())
    return all(set(scenario.targets) == targets for scenario in stored.scenarios)


def _describe_mismatch(metadata: Mapping[str, Any], settings: ComparisonSettings) -> str:
    """Return `describe_mismatch` for the stored identity and what `settings` give of one."""
    saved = metadata["identity"]
    identity = dict(saved)
    for name, value in read_options(saved, "inherited").items():
        given = getattr(settings, name)
        given = str(parse_clients("compare", given)) if name == "clients" and given else given
        if given is not None and given != value:
            return f"{name} = {value}, this one has {given}"
    if settings.problem is None:
        return ""
    problem = settings.problem
    if isinstance(settings.times, Mapping) and not isinstance(problem, Mapping):
        problem = dict.fromkeys(settings.times, problem)
    _, problems = apply_score(settings, validation.checked_problems(problem), metadata["asked"])
    if not all("x0" in each for each in saved["problems"].values()):
        return "a problem of which it stores no fingerprint"
    identity["problems"] = {
        name: _fingerprint_as_stored(each, saved["problems"].get(name, {}))
        for name, each in problems.items()
    }
    labels = {
        name: pair_with_owners("compare", times, problems[name].owner_names).label
        for name, times in validation.checked_times(settings.times, problems).items()
    }
    is_shared = not isinstance(saved["times"], dict) and len(set(labels.values())) == 1
    identity["times"] = next(iter(labels.values())) if is_shared else labels
    identity |= {key: getattr(settings, name) for name, key in list_keys("fixed").items()}
    stored_times = hide_within(saved["times"], "\n".join(labels.values()))
    return describe_mismatch(saved | {"times": stored_times}, identity)


def _fingerprint_as_stored(problem: Problem, saved: Mapping[str, str]) -> dict[str, str]:
    """Return the fingerprint of a copy of `problem` that reads its data as the stored run did."""
    problem = copy(problem)
    with warnings.catch_warnings(action="ignore"):
        match_fingerprint(problem, saved)
    return fingerprint(with_stored_steps(problem, saved))
