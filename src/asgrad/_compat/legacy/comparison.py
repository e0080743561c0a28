"""`Comparison.save` with the parameters of release cab5d88."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from asgrad._runs.toml import to_toml
from asgrad._utils.files import write_text
from asgrad.experiments import Comparison


def save(
    comparison: Comparison,
    path: str | Path,
    config: dict[str, Any] | None,
    said: dict[str, Any] | None,
    overwrite: bool,
) -> Path:
    """Save a comparison, with `config` as config.toml and `said` as a key of run.json."""
    if said:
        comparison = replace(comparison, origin={**comparison.origin, "said": said})
    folder = comparison.save(path, overwrite=overwrite)
    if config:
        write_text(folder / "config.toml", to_toml(config))
    return folder
