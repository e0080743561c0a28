"""The migration of a paper experiment's settings.toml, which has no version key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_FORMER_VALUES: dict[str, dict[str, Any]] = {
    "koloskova-odd-data": {"start": "ones"},
    "elastic-cnn-delays": {"tuning_rule": "best"},
}
"""By experiment, the values with which it ran before it had these settings."""


def complete_settings(experiment: str, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `stored` settings of a run of `experiment` with those that it did not store."""
    return {"seed": 0, **_FORMER_VALUES.get(experiment, {}), **stored}
