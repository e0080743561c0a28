"""Migrations of the settings in a served run's run.json, which has no version.

Runs before 0.3.0 identify a model in deltas/ by its CRC-32. They have no final_changes.safetensors,
and their status.json lacks `warnings`, `own_data_rule` and the keys on rounds. Before 0.5.0, it
lacks `rate_factor`.
"""

from __future__ import annotations

from typing import Any

from asgrad._base.migrations.recipes import (
    with_queue_sampling,
    with_stored_decay,
    with_stored_defaults,
    with_stored_rounds,
)


def upgrade_settings(stored: dict[str, Any], checkpointed: str) -> dict[str, Any]:
    """Return the settings with the options that the migrated label of a checkpoint has gained."""
    label = with_stored_defaults(with_stored_decay(stored["recipe"]))
    if "sampling=queue" in checkpointed:
        label = with_queue_sampling(label)
    if "normalize=all" in checkpointed:
        label = with_stored_rounds(label, "measured")
    return stored | {"recipe": label}
