"""The migration of a comparison of version 1, which changes its tables as well as its run.json.

Such a comparison is a dictionary: "metadata" is run.json, "results" and "metrics" are the columns
of its tables, "config" is config.toml (empty for runs from Python), and "header" is a trace's.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._base.files import read_table

_V1_METRICS = ("gradient_norm", "loss", "accuracy")
_ACE = "ace:wait=false"  # "ace" did not yet wait for a gradient from every worker
_Reader = Callable[[Path], dict[str, Any]]


def read_files(
    folder: Path, metadata: Mapping[str, Any], read_toml: _Reader, read_json: _Reader
) -> dict[str, Any] | None:
    """Return the comparison in `folder` if its run.json, `metadata`, is that of version 1."""
    if metadata.get("schema_version") != 1 or "checksum" in metadata:  # version 1 has no checksum
        return None
    results, config = read_table(folder / "results.parquet"), folder / "config.toml"
    first_trace = f"{_name_traces(results['method'][0])}-seed{results['seed'][0]}"
    return {
        "metadata": metadata,
        "results": results,
        "metrics": read_table(folder / "metrics.parquet"),
        "config": read_toml(config) if config.is_file() else {},
        "header": read_json(folder / "traces" / first_trace / "header.json"),
    }


def _name_traces(label: str) -> str:
    """Return the start of the folder names of a method's traces."""
    return re.sub(r"[^\w.+-]+", "_", label.replace(_ACE, "ace"))


def _upgrade_label(label: str) -> str:
    return re.sub(r"^ace(?=\+|$)", _ACE, label)


def from_v1(run: dict[str, Any]) -> dict[str, Any]:
    """Convert a version 1 comparison, which has one problem and scores the last evaluation."""
    results, metrics = _upgrade_labels(run["results"]), _upgrade_labels(run["metrics"])
    n_rows = results["method"].size
    times = results.pop("time_to_target").reshape(n_rows, 1)
    results |= {
        "panel": np.full(n_rows, ""),
        "test_loss": np.full(n_rows, np.nan),
        "times_to_target": times[:, :0] if run["metadata"]["target"] is None else times,
    }
    run = {**run, "results": results, "metrics": _group_by_lane(metrics, results)}
    return {**run, "metadata": _v1_metadata(run, run["metrics"])}


def _upgrade_labels(table: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Return a copy of `table` with current recipe labels in its column "method"."""
    return {**table, "method": np.array([_upgrade_label(label) for label in table["method"]])}


def _group_by_lane(
    metrics: dict[str, np.ndarray], results: dict[str, np.ndarray]
) -> dict[str, np.ndarray]:
    """Group `metrics` by method, seed and stepsize, and add the columns that version 1 lacks."""

    def lanes(table: dict[str, np.ndarray]) -> list[tuple[str, int, float]]:
        columns = (table[name].tolist() for name in ("method", "seed", "stepsize"))
        return list(zip(*columns, strict=True))

    index = {lane: row for row, lane in enumerate(lanes(results))}
    rows = np.array([index[lane] for lane in lanes(metrics)])
    order = np.argsort(rows, kind="stable")
    rows = rows[order]
    return {
        **{name: column[order] for name, column in metrics.items()},
        **{name: results[name][rows] for name in ("panel", "status", "chosen", "test_loss")},
        "evaluation": np.arange(rows.size) - np.searchsorted(rows, rows),
    }


def _v1_metadata(run: dict[str, Any], metrics: dict[str, np.ndarray]) -> dict[str, Any]:
    """Return the current form of run.json for a version 1 comparison.

    Version 1 stored its settings in config.toml or, if run from Python, under the key "said".
    """
    old, results, header, config = run["metadata"], run["results"], run["header"], run["config"]
    settings = old["said"] or config
    horizon = {
        "steps": settings.get("steps"),
        "until_time": settings.get("until_time"),
        "evaluations": settings.get("evaluations", max(int(metrics["evaluation"].max()), 1)),
    }
    if not settings:  # written by `Comparison.save`
        by_steps = header["stopped_by"] == "steps"
        horizon["steps"] = int(results["n_steps"].max()) if by_steps else None
        horizon["until_time"] = None if by_steps else float(results["end_time"].max())
    methods, seeds = results["method"].tolist(), results["seed"].tolist()
    problem = {"n_workers": str(header["n_workers"])}
    description = settings.get("problem", "unknown problem")
    if description != "tridiagonal" and "data" in settings:
        problem |= {key: str(config[key]) for key in ("batch", "regularizer", "strength")}
        name = "linear model" if description == "auto" else description
        description = (
            f"{name} on {config['data']}, {header['n_workers']} workers, split {config['split']}"
        )
        if config["problem"] in ("cnn", "mlp", "resnet20"):
            del problem["regularizer"], problem["strength"]
    scenario = {
        "name": "",
        "problem": description,
        "smoothness": old["smoothness"],
        "smoothness_source": "as stored",
        "in_units": "stepsizes" not in settings and old["smoothness"] is not None,
        "start": {name: float(metrics[name][0]) for name in _V1_METRICS} | {"test_loss": math.nan},
        "targets": [] if old["target"] is None else [old["target"]],
        "target_source": "as stored" if settings.get("target") is None else "as given",
    }
    return {
        "kind": old["kind"],
        "trace_folders": {label: _name_traces(label) for label in methods},
        "complete": old["complete"],
        "rule": {
            "best": "gradient_norm",
            "measure": "gradient_norm",
            "window": 1 / horizon["evaluations"],
        },
        "horizon": horizon,
        "notes": [
            "Written by an earlier release: metrics are final values, not medians over a window, "
            "and evaluations are evenly spaced in steps.",
            f"Stepsizes: {old['rule']}",
        ],
        "panels": [scenario],
        "traces": list(dict.fromkeys(zip(methods, seeds, strict=True))),
        "identity": {"problems": {"": problem}, "times": header["times"], **horizon},
        "asked": {
            "methods": list(dict.fromkeys(methods)),
            "stepsizes": np.unique(results["stepsize"]).tolist(),
            "extra": [],
            "seeds": list(dict.fromkeys(seeds)),
        },
    }
