"""Migrations of checkpoints.

A checkpoint is a dictionary: "metadata" is checkpoint.json, and "arrays" is state.safetensors, or
empty if only the metadata is needed. The event log is converted in `event_logs`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import numpy as np

from asgrad._base.migrations.configs import drop_table_rules
from asgrad._base.migrations.corrections import FIRST_RELEASE, estimate_first_release
from asgrad._base.migrations.fingerprints import from_0_16
from asgrad._base.migrations.recipes import (
    upgrade_label,
    with_queue_sampling,
    with_stored_decay,
    with_stored_feedback,
    with_stored_rounds,
    with_stored_rule,
)

_RULE_KEYS = {
    "corrected", "corrected_recipe", "corrected_rounds", "decays_unused", "first_arithmetic",
    "ignores_assigned", "ignores_helper_settings", "sized_uploads",
}  # fmt: skip
"""The settings by which releases up to 0.16.0 selected the rules of a run."""
_DEPARTURE = re.compile(r"worker \d+, draw \d+: left")
"""Served runs of 0.1c list orderly departures among the failures."""
_VARIANCE = re.compile(r"(?:^|, )([^,]*(?:running|moving)_(?:var|variance)(?::\d+)?): ")
"""Finds the names of BatchNorm's variances in the list of a Flower model's arrays."""


def _from_v2(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Convert a checkpoint from format version 2 to 6.

    The method, stepsize rule, transform and optimizer are joined into a recipe, and the evaluations
    move from the metadata to the arrays.
    """
    metadata, arrays = checkpoint["metadata"], dict(checkpoint["arrays"])
    old, facts = metadata["settings"], dict(metadata["facts"])
    parts = [old[name] for name in ("method_stepsize", "transform", "optimizer")]
    parts = [part for part in parts if part not in ("constant", "identity", "sgd")]
    settings = {
        "recipe": "+".join([upgrade_label(old["method"]), *parts]),
        **{name: old[name] for name in ("dtype", "seed", "stepsize")},
        "arithmetic": 1,
        "times": "measured",
        "problem": {name: str(old[name]) for name in ("n_workers", "dim")},
    }
    del facts["owed"]  # follows from the event log
    evaluations = [[*row, np.nan] for row in facts.pop("evaluations")]  # no test loss
    if arrays:
        arrays |= {
            "evaluations": np.array(evaluations, np.float64).reshape(-1, 6),
            "correction_memory": arrays.pop("transform_memory"),
            "gradients": _clip_pending(arrays["gradients"], old["transform"]),
            "sums": arrays["gradients"][:0],
            "sum_entries": np.zeros(0, np.int64),
            "sum_steps": np.zeros(0, np.int64),
        }
    metadata = {**metadata, "settings": settings, "facts": facts, "journal": []}
    return {"metadata": metadata, "arrays": arrays}


def _clip_pending(gradients: np.ndarray, transform: str) -> np.ndarray:
    """Clip the gradients that wait for a step. In version 2 the step did that, not the worker."""
    name, _, parameters = transform.partition(":")
    if name != "clip":
        return gradients
    threshold = float(parameters.removeprefix("threshold=") or 1.0)
    norms = np.linalg.norm(gradients.astype(np.float64), axis=1, keepdims=True)
    return (gradients * (threshold / np.maximum(norms, threshold))).astype(gradients.dtype)


def _from_v7(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Convert a checkpoint from format version 7 to 8: its label states the rules of its run."""
    metadata, arrays = checkpoint["metadata"], checkpoint["arrays"]
    old, facts = metadata["settings"], dict(metadata["facts"])
    label = with_stored_feedback(with_stored_decay(old["recipe"]))
    if "corrected_recipe" not in old:
        label = with_queue_sampling(label)
    if "corrected_rounds" not in old:
        label = with_stored_rounds(label, old["times"])
    settings = {key: value for key, value in old.items() if key not in _RULE_KEYS} | {
        "recipe": label,
        "times": drop_table_rules(old["times"]),
        "problem": from_0_16(old["problem"]),
        FIRST_RELEASE: estimate_first_release(metadata.get("asgrad_version"), old),
    }
    facts["failures"] = [text for text in facts["failures"] if not _DEPARTURE.fullmatch(text)]
    if isinstance((facts.get("workers") or {}).get("statistics"), list):  # Flower's are a mapping
        facts["workers"] = state = _complete_served_state(facts["workers"])
        buffers = state.pop("buffers", {})  # up to 0.3.0, they were lists
        if arrays:
            arrays = arrays | {f"session:{name}": np.array(v) for name, v in buffers.items()}
    elif "nodes" in (facts.get("workers") or {}):  # Flower did not store the possible variances
        variances = _VARIANCE.findall(old["problem"].get("arrays", ""))
        facts["workers"] = {"variances": variances} | facts["workers"]
    return {"metadata": metadata | {"settings": settings, "facts": facts}, "arrays": arrays}


def _complete_served_state(state: dict[str, Any]) -> dict[str, Any]:
    """Return the state of a served run with the counts that releases up to 0.8.0 did not store."""
    total = sum(worker["steps"] for worker in state["statistics"])
    progress = [
        [worker["name"], slot, worker["steps"], total]
        for slot, worker in enumerate(state["statistics"])
        if worker["state"] != "left"
    ]
    counts = {"ended": [], "tail": 0, "fading": 0, "progress": progress}
    return state | {
        "initial_steps": state.get("initial_steps") or 0,
        "stragglers": counts | state.get("stragglers", {}),
    }


def _from_v8(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Convert a checkpoint from format version 8 to 9: its label states a former default rule."""
    old = checkpoint["metadata"]["settings"]
    settings = old | {"recipe": with_stored_rule(old["recipe"])}
    return checkpoint | {"metadata": checkpoint["metadata"] | {"settings": settings}}


def _from_v9(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Convert a checkpoint from format version 9 to 10: a served run counts an absence's steps.

    That version also adds schedulers to an optimizer's state, and the array "result".
    """
    facts = dict(checkpoint["metadata"]["facts"])
    if "stragglers" in (facts.get("workers") or {}):
        facts["workers"] = {"absent_steps": 0} | facts["workers"]
    return checkpoint | {"metadata": checkpoint["metadata"] | {"facts": facts}}


MIGRATIONS: dict[int, tuple[int, Callable[[dict[str, Any]], dict[str, Any]]]] = {
    2: (6, _from_v2),
    6: (7, dict),
    7: (8, _from_v7),
    8: (9, _from_v8),
    9: (10, _from_v9),
    10: (11, dict),
}
"""Version 7 may have sampled workers, which a reader of version 6 would take from a queue.

Version 11 may end a learner's state with the position of its early steps, for which zeros mean
unknown. It also adds deques, NumPy numbers and nested schedulers to an optimizer's state, and the
last model of each virtual worker with a compressed download.
"""
