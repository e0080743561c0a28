"""Warnings that a user's class behaves differently than in the run of a stored configuration."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from asgrad._compat.configs import VERSION_KEY
from asgrad._utils._ignored_hooks import describe_new_hooks
from asgrad._utils.catalog import PLUGIN_CLASSES
from asgrad._utils.plugins import list_methods_with_hooks
from asgrad.errors import AsgradError, warn

if TYPE_CHECKING:
    from asgrad.recipes import Recipe

_FIRST_WITH_HOOKS = 7  # the format version of release 0.6.0
_FIRST_WITH_ASSIGNED = 8  # of release 0.7.0
_FIRST_WITH_UPLOAD_SIZE = 10  # of release 0.10.0


def warn_of_changes(values: dict[str, Any], folder: Path) -> None:
    """Warn if repeating the stored `values` may not reproduce the run in `folder`."""
    if values.get(VERSION_KEY, 1) < _FIRST_WITH_HOOKS:
        _warn_of_new_hooks(values)
    _warn_of_upload_sizes(values, folder)
    _warn_of_assigned_values(values, folder)
    _warn_of_typical_stepsizes(values, folder)


def _warn_of_new_hooks(values: dict[str, Any]) -> None:
    """Warn if the stored `values` name a method whose hooks were ignored in their run."""
    recipes = str([values.get(key) for key in ("method", "methods", "vary")])
    names = list_methods_with_hooks()
    if used := [name for name in names if re.search(rf"\b{re.escape(name)}\b", recipes)]:
        warn(describe_new_hooks(used))


def _warn_of_assigned_values(values: dict[str, Any], folder: Path) -> None:
    """Warn if the stored `values` name a recipe whose assigned values the run in `folder` lost."""
    from asgrad._utils.assigned_values import IGNORES_ASSIGNED
    from asgrad.recipes._assigned_values import list_ignoring, warn_of_repeating

    key = IGNORES_ASSIGNED
    if values.get(VERSION_KEY, 1) >= _FIRST_WITH_ASSIGNED:  # 0.8.0 has no format of its own
        runs = _peek_runs(folder)
        if not (key := min(list_ignoring(*runs).values(), default="")):
            return
    for recipe in _parse_stored_recipes(values):
        warn_of_repeating(recipe, key)


def _warn_of_upload_sizes(values: dict[str, Any], folder: Path) -> None:
    """Warn if the stored `values` name an estimator whose `upload_size` their run ignored."""
    is_old = values.get(VERSION_KEY, 1) < _FIRST_WITH_UPLOAD_SIZE
    if not (is_old or PLUGIN_CLASSES.get("asgrad.work")):
        return
    from asgrad.recipes.stored_labels import names_work
    from asgrad.work._estimator import declares_upload_size

    # Resuming rewrites a configuration in the current format, so the run's records count too.
    unsized = "+".join(_list_unsized_recipes(folder))
    for recipe in _parse_stored_recipes(values):
        if declares_upload_size(recipe.work) and (is_old or names_work(unsized, recipe)):
            warn(
                f"{recipe.label}: this configuration is from a release that ignored upload_size. "
                "A new run uses it; rename it to get the stored times and bytes."
            )


def _list_unsized_recipes(folder: Path) -> Iterator[str]:
    """Yield the labels of the recipes that ran in `folder` without an `upload_size`."""
    from asgrad.recipes.stored_labels import SIZED_UPLOADS
    from asgrad.trace.format_versions import peek_json

    for run in _peek_runs(folder):
        asked = run.get("asked", {})
        yield from set(asked.get("methods", ())).difference(asked.get(SIZED_UPLOADS, ()))
    header = peek_json(folder / "trace" / "header.json")  # of a training run
    if SIZED_UPLOADS not in header.get("bound", ()):
        yield header.get("recipe", "")


def _peek_runs(folder: Path) -> list[dict[str, Any]]:
    """Return the unverified metadata of the run in `folder`, and of its points if it is a sweep."""
    from asgrad._runs.folder import METADATA
    from asgrad.trace.format_versions import peek_json

    return list(map(peek_json, [folder / METADATA, *folder.glob(f"points/*/*/{METADATA}")]))


def _parse_stored_recipes(values: dict[str, Any]) -> Iterator[Recipe]:
    from asgrad.recipes.parser import parse_recipes

    varied = values["vary"] if isinstance(values.get("vary"), dict) else {}  # of a sweep
    for text in _list_strings([values.get("method"), values.get("methods"), varied.get("methods")]):
        with suppress(AsgradError):  # a command that needs the recipe reports it
            yield from parse_recipes("config", text)


def _warn_of_typical_stepsizes(values: dict[str, Any], folder: Path) -> None:
    """Warn if the comparison in `folder` may have ignored an estimator's `typical_stepsize`."""
    if isinstance(values.get("stepsizes"), list):
        return
    recipes = str([values.get(key) for key in ("methods", "vary")])
    for name, cls in PLUGIN_CLASSES.get("asgrad.work", {}).items():
        if getattr(cls, "typical_stepsize", None) and re.search(rf"\b{re.escape(name)}\b", recipes):
            runs = _peek_runs(folder)
            if not any("typical_stepsizes" in run.get("asked", ()) for run in runs):
                warn(
                    f"{name}: tuning ignored its typical_stepsize up to version 0.8.0; remove it "
                    "to repeat a comparison of those versions."
                )


def _list_strings(value: object) -> list[str]:
    """Return the strings in nested lists and tables."""
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        return [text for item in value for text in _list_strings(item)]
    return [value] if isinstance(value, str) else []
