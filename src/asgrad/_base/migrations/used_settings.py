"""The settings that a stored training run used, although its config.toml does not state them.

They apply when that run is resumed, verified, replayed or used to predict. A new run from the file
does not get them. Resuming writes them into the file, together with the current format version.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from asgrad._base.migrations.configs import V1_DIRICHLET, detect_version, is_stored, is_stored_v1
from asgrad._base.migrations.fingerprints import list_old_columns
from asgrad._base.migrations.recipes import (
    upgrade_label,
    with_queue_sampling,
    with_stored_decay,
    with_stored_feedback,
    with_stored_rounds,
    with_stored_rule,
)

Settings = dict[str, Any]
_VERSION_OF_RULES = {"0.3": 4, "0.4": 5}
"""For each value of `recipe_rules`, by which a resumed run kept its rules, their format version."""


class Row(NamedTuple):
    """A rule that has changed, and that is a setting today."""

    last_version: int
    """The last format version of config.toml whose runs had the old rule."""
    describe: Callable[[Settings, Mapping[str, str]], Settings]
    """Returns the settings that state it, given the settings so far and the run's fingerprint."""


def _describe_v1(values: Settings, _: object) -> Settings:
    """State the Dirichlet split, the method ace and the evaluations of release 0.1a."""
    used: Settings = {"method": upgrade_label(values["method"])}
    if values["split"] == "dirichlet":
        used["split"] = V1_DIRICHLET
    if values["problem"] in ("cnn", "mlp", "resnet20"):
        used["gradient_norm"] = values.get("gradient_norm", True)
    return used


def _describe_rounding(values: Settings, _: object) -> Settings:
    """State that a perceptron up to 0.5.0 used no fused multiply-adds."""
    return {"fused": values.get("fused", False)} if values["problem"] == "perceptron" else {}


def _describe_columns(_: object, saved: Mapping[str, str]) -> Settings:
    """State the columns that a reader of tables up to 0.2.0 chose."""
    columns = list_old_columns(saved)
    return {"features": columns, "drop": None} if columns else {}


ROWS = (
    Row(1, _describe_v1),
    Row(2, lambda values, _: {"method": with_stored_decay(values["method"])}),
    Row(4, lambda values, _: {"method": with_queue_sampling(values["method"])}),
    Row(5, lambda values, _: {"method": with_stored_rounds(values["method"], values.get("times"))}),
    Row(6, _describe_rounding),
    Row(15, _describe_columns),
    Row(15, lambda values, _: {"method": with_stored_feedback(values["method"])}),
    Row(16, lambda values, _: {"method": with_stored_rule(values["method"])}),
)


def add_used_settings(
    values: Settings, stored: Mapping[str, Any], saved: Mapping[str, str]
) -> Settings:
    """Return the `values` of a training run with the settings that it used.

    `stored` is its config.toml, `values` is that in the current format, and `saved` is the
    fingerprint of its problem.
    """
    if not (is_stored(stored) or is_stored_v1(stored)):  # the user has replaced the file
        return values
    version = detect_version(stored)
    assert isinstance(version, int)  # converting the file has checked it
    version = min(version, _VERSION_OF_RULES.get(stored.get("recipe_rules", ""), version))
    for row in ROWS:
        if version <= row.last_version:
            values = values | row.describe(values, saved)
    return values
