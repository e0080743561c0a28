"""Migrations of a problem's stored fingerprint, and of the readings of tables."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

OBSOLETE_KEYS = (
    "data as released", "new evaluation batch", "token accuracy", "corrected module",
    "corrected sampling", "converted memory format",
)  # fmt: skip
"""The keys by which releases up to 0.16.0 selected an earlier rule."""


def from_0_16(saved: Mapping[str, str]) -> dict[str, str]:
    """Return a fingerprint up to 0.16.0 without the entries that can no longer be compared."""
    removed = set(OBSOLETE_KEYS)
    # The matrix of 0.1b depended on the number of BLAS threads. Resuming still compares the
    # initial loss and gradient norm, and verifying compares the models.
    if saved.get("class") == "Quadratic" and "data as released" not in saved:
        removed.add("data")
    return {key: value for key, value in saved.items() if key not in removed}


def drop_named_readers(readings: Mapping[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return `readings` without those that name a reader up to 0.2.0 instead of its decisions."""
    return {key: decisions for key, decisions in readings.items() if "legacy" not in decisions}


def list_old_columns(saved: Mapping[str, str]) -> list[str]:
    """Return the feature columns of a run that stored no decisions on its table, or else []."""
    record = json.loads(saved.get("preprocessing", "{}"))
    if not record or drop_named_readers(record.get("readings", {})):
        return []
    names, n_numeric = record["features"][:-1], len(record.get("median", []))
    categorical = (name.partition("=")[0] for name in names[n_numeric:])
    return list(dict.fromkeys([*names[:n_numeric], *categorical]))
