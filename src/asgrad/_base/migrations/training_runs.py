"""Migrations of finished training runs. Releases up to 0.1b wrote no version key.

A run is a dictionary: "metadata" is run.json, "metrics" the columns of metrics.parquet, "config"
the upgraded settings, "method", "release" and "assign_times" those of the trace, and "header" the
fields to replace in the trace's header.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from asgrad._base.migrations.corrections import FIRST_RELEASE, estimate_first_release
from asgrad._base.migrations.fingerprints import from_0_16
from asgrad._base.migrations.recipes import upgrade_label

_V1_KEYS = {"kind", "status", "stepsize", "failures", "n_refused", "digests", "written"}


def detect_version(metadata: Mapping[str, Any]) -> object:
    """Return the schema version of a training run's run.json."""
    return metadata.get("schema_version", 1 if metadata.keys() == _V1_KEYS else 2)


def _from_v1(run: dict[str, Any]) -> dict[str, Any]:
    """Convert a version 1 training run: add the test loss and the missing trace header fields."""
    metrics, config = run["metrics"], run["config"]
    return {
        **run,
        "metadata": {
            **run["metadata"],
            "problem": {"n_workers": str(config["workers"])},
            "arithmetic": 1,
            "grounds": None,
        },
        "metrics": {**metrics, "test_loss": np.full(metrics["step"].size, np.nan)},
        "header": {
            "method": upgrade_label(run["method"]),
            "recipe": config["method"],
            # Stepsize rules used the number of initial jobs, which were assigned at time 0.
            "constants": {"concurrency": int(np.count_nonzero(run["assign_times"] == 0))},
        },
    }


def _from_v2(run: dict[str, Any]) -> dict[str, Any]:
    """Convert a version 2 training run: name the release that began it."""
    metadata = {"arithmetic": 4} | run["metadata"]  # 0.1b did not record it
    metadata[FIRST_RELEASE] = estimate_first_release(run["release"], metadata)
    metadata["problem"] = from_0_16(metadata["problem"])
    return run | {"metadata": metadata}


type _Step = Callable[[dict[str, Any]], dict[str, Any]]
MIGRATIONS: dict[int, tuple[int, _Step]] = {1: (2, _from_v1), 2: (3, _from_v2), 3: (4, dict)}
"""A predictor of version 4 may have marks of far values, and a divisor for each column."""
