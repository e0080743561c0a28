"""The entry `predictor` of runs up to 0.16.0. Up to 0.13.0, it follows from the preprocessing."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from asgrad._base.migrations.data_rules import UNPREPARED
from asgrad._base.migrations.fingerprints import drop_named_readers
from asgrad._base.tables.decisions import UNSTATED_ENCODING

_TWO_LABELS = re.compile(r"label ([-+.\de]+) of .* is mapped to -1, label ([-+.\de]+) to 1")


def complete_predictor(record: dict[str, Any], saved: Mapping[str, str]) -> dict[str, Any]:
    """Return an entry with the divisors and the encoding of 0.16.0, and no limits or checks.

    An entry keeps those that it has. `saved` is the fingerprint of its run.
    """
    divisors = {key: UNPREPARED[key] for key in ("divisor", "byte divisor")}
    if table := record["table"]:
        row_names = _get_reading(saved).get("layout", {}).get("row_names", False)
        options = {"encoding": UNSTATED_ENCODING, "row_names": row_names} | table["options"]
        table = {"limits": {}} | table | {"options": options}
    return {"divisors": divisors, "scale": None, "began_untrained": False, **record, "table": table}


def make_predictor(saved: Mapping[str, str], config: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the entry for the fingerprint `saved`; None if it lacks a table or the classes."""
    if "preprocessing" not in saved:
        return None
    record, model, dim = json.loads(saved["preprocessing"]), saved["class"], int(saved["dim"])
    names, notes = record["features"][:-1], " ".join(record["notes"])  # without the intercept
    if (classes := _find_classes(model, record)) is None:
        return None
    reading = _get_reading(saved)
    layout, columns = reading.get("layout", {}), reading.get("columns", {})
    numeric = list(
        zip(names, *(record.get(k, []) for k in ("median", "mean", "scale")), strict=False)
    )
    categories: dict[str, dict[str, int]] = {}
    for index, name in enumerate(names[len(numeric) :], len(numeric)):
        known = (column for column in columns if name.startswith(f"{column}="))
        column = max(known, key=len, default=name.partition("=")[0])
        categories.setdefault(column, {})[name[len(column) + 1 :]] = index
    sizes = [len(names) + 1, dim // (len(names) + 1)]
    if model == "Perceptron":
        hidden = config["hidden"] or 32
        sizes = [len(names) + 1, *(hidden if isinstance(hidden, list) else [hidden]), len(classes)]
    mark = {"mark": ","} if "decimal commas" in notes else {}
    used = [*names[: len(numeric)], *categories]
    table = {
        "header": layout.get("names") or [*used, config["label"]],
        "label": config["label"],
        "options": {key: config[key] for key in ("missing", "decimal")}
        | {"header": reading.get("has_header", not all(map(str.isdigit, used)))},
        "decisions": {name: columns.get(name, {}) | mark for name in names[: len(numeric)]},
        "placeholders": {name: sorted(known) for name, known in categories.items()},
        "numeric": numeric,
        "categorical": [(n, known, known.get("(rare)", -1)) for n, known in categories.items()],
        "separator": layout.get("separator", ";" if "semicolons" in notes else ","),
    }
    entry = {"model": model, "dim": dim, "sizes": sizes, "classes": classes, "table": table}
    return entry | {"bundled": None, "zero_based": None}


def _get_reading(saved: Mapping[str, str]) -> dict[str, Any]:
    """Return the decisions on the training table of a fingerprint. A test table comes second."""
    readings = json.loads(saved.get("preprocessing", "{}")).get("readings", {})
    return next(iter(drop_named_readers(readings).values()), {})


def _find_classes(model: str, record: Mapping[str, Any]) -> list[Any] | None:
    """Return the labels, or None for the numeric ones of a softmax or a perceptron."""
    if model == "LeastSquares":
        return []
    if record["classes"] is not None:
        return list(record["classes"])
    if model != "Logistic":
        return None
    found = next(filter(None, map(_TWO_LABELS.search, record["notes"])), None)
    labels = [float(label) for label in found.groups()] if found else [-1.0, 1.0]
    return list(map(int, labels)) if all(map(float.is_integer, labels)) else labels
