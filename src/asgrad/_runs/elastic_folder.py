"""The folder of runs in rounds whose layers came late: one problem, a run for each rule."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from asgrad._runs.config import ProblemConfig
from asgrad._runs.folder import (
    CONFIG,
    MANIFEST,
    METADATA,
    METRICS,
    RunFolder,
    RunKind,
)
from asgrad._runs.train_folder import read_metadata
from asgrad._utils.files import FolderKind, new_folder, read_table, write_table, write_with_fallback
from asgrad.elastic import ElasticResult
from asgrad.elastic.rules import rule_of
from asgrad.errors import AsgradError
from asgrad.problems import Problem
from asgrad.problems.fingerprint import fingerprint

_ROUNDS = "rounds.parquet"
_TABLES = {
    _ROUNDS: ("waited", "late", "apart"),
    METRICS: ("steps", "times", "loss", "accuracy", "gradient_norm"),
    "models.parquet": ("model",),
}
"""The arrays of all runs, one after the other."""
_NUMBERS = ("behind", "gradient", "deviation", "rounding", "is_linear", "stepsize", "momentum")


class StoredElasticRuns(NamedTuple):
    """What `asgrad schedule` has written."""

    runs: list[ElasticResult]
    config: ProblemConfig
    problem: dict[str, str]
    """Its fingerprint."""


def is_elastic_run(folder: Path) -> bool:
    """Return True if `folder` holds elastic scheduling runs, even if damaged."""
    return RunKind.ELASTIC.is_at(folder)


ELASTIC_RUN = FolderKind("run in rounds", is_elastic_run, (MANIFEST, CONFIG, METADATA, *_TABLES))


def reject_elastic_run(folder: Path) -> None:
    """Refuse them where a trace is needed."""
    if is_elastic_run(folder):
        raise AsgradError(
            f"{folder} holds runs in rounds, which have no trace; show and certify read them."
        )


def save_elastic_runs(
    path: Path,
    runs: Sequence[ElasticResult],
    config: ProblemConfig,
    problem: Problem,
    overwrite: bool,
) -> Path:
    """Write runs of as many steps on one problem; return where they are."""

    def written(place: Path) -> Path:
        with new_folder(place, ELASTIC_RUN, overwrite=overwrite, elsewhere=True) as folder:
            sums = {}
            for file, names in _TABLES.items():
                columns = {name: np.ravel([getattr(run, name) for run in runs]) for name in names}
                rules = np.repeat([run.rule.label for run in runs], getattr(runs[0], names[0]).size)
                write_table(folder / file, {"rule": rules, **columns})
                sums[file] = _checksum(columns, names)
            told = [
                {"rule": run.rule.label} | {name: getattr(run, name) for name in _NUMBERS}
                for run in runs
            ]
            metadata = {"problem": fingerprint(problem), "runs": told, "tables": sums}
            RunFolder.create(folder.folder, RunKind.ELASTIC, config.model_dump(), metadata)
        return folder.path

    return write_with_fallback(written, path, ELASTIC_RUN.what)


def load_elastic_runs(folder: Path) -> StoredElasticRuns:
    """Read them.

    Raises
    ------
    AsgradError
        If they are damaged.
    """
    facts, config = read_metadata(folder), ProblemConfig.read(folder / CONFIG, {})
    tables = {file: read_table(folder / file) for file in _TABLES}
    for file, table in tables.items():
        if _checksum(table, _TABLES[file]) != facts.get("tables", {}).get(file):
            raise AsgradError(
                f"run {folder} is damaged: {file} and {METADATA} are of different runs."
            )
    runs, n_runs = [], len(facts["runs"])
    for i, told in enumerate(facts["runs"]):
        found: dict[str, Any] = {key: np.nan if it is None else it for key, it in told.items()}
        for file, names in _TABLES.items():
            found |= {name: tables[file][name].reshape(n_runs, -1)[i] for name in names}
        found |= {name: found[name].reshape(found["steps"][-1], -1) for name in _TABLES[_ROUNDS]}
        runs.append(ElasticResult(**found | {"rule": rule_of(str(folder), told["rule"])}))
    return StoredElasticRuns(runs, config, facts["problem"])


def _checksum(table: dict[str, np.ndarray], names: Sequence[str]) -> int:
    """Return the CRC-32 of some columns of numbers, as far as they are there."""
    return zlib.crc32(b"".join(table[name].tobytes() for name in names if name in table))
