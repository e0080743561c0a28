"""The folder written by `asgrad elastic`: one problem, with one run per scheduling rule."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from asgrad._base.atomic_folders import new_folder, write_with_fallback
from asgrad._base.files import read_table, write_table
from asgrad._runs.config import ProblemConfig
from asgrad._runs.folder import CONFIG, METADATA, METRICS_FILE
from asgrad._runs.kind import RunKind
from asgrad._runs.stored_config import to_stored
from asgrad.errors import AsgradError
from asgrad.problems import Problem
from asgrad.problems.fingerprint import fingerprint
from asgrad.trace.format_versions import ELASTIC_FORMAT
from asgrad.training.elastic.rules import parse_rule
from asgrad.training.elastic.simulation import ElasticResult

_ROUNDS = "rounds.parquet"
_TABLES = {
    _ROUNDS: ("waited", "late", "apart"),
    METRICS_FILE: ("steps", "times", "loss", "accuracy", "gradient_norm"),
    "models.parquet": ("model",),
}
"""The columns of each table. The arrays of all runs are flattened and concatenated."""
_SCALARS = ("behind", "gradient", "deviation", "rounding", "is_linear", "stepsize", "momentum")


class StoredElasticRuns(NamedTuple):
    """The contents of a folder written by `asgrad elastic`."""

    runs: list[ElasticResult]
    config: ProblemConfig
    problem: dict[str, str]
    """Fingerprint of the problem."""


ELASTIC = RunKind("elastic", "elastic scheduling run", "elastic", (*_TABLES,), ELASTIC_FORMAT)


def save_elastic_runs(
    path: Path,
    runs: Sequence[ElasticResult],
    config: ProblemConfig,
    problem: Problem,
    overwrite: bool,
) -> Path:
    """Write elastic scheduling runs to a folder and return its path.

    Parameters
    ----------
    path : Path
        The run folder. If it cannot be written, a temporary folder is used, with a warning.
    runs : sequence of ElasticResult
        One run per rule, all with the same number of steps.
    config : ProblemConfig
        Settings of the problem.
    problem : Problem
        The problem, for its fingerprint.
    overwrite : bool
        Replace an existing folder of elastic scheduling runs.
    """

    def write(target: Path) -> Path:
        with new_folder(target, ELASTIC.files, overwrite=overwrite, fallback=True) as folder:
            checksums = {}
            for file, names in _TABLES.items():
                columns = {name: np.ravel([getattr(run, name) for run in runs]) for name in names}
                rules = np.repeat([run.rule.label for run in runs], getattr(runs[0], names[0]).size)
                write_table(folder / file, {"rule": rules, **columns})
                checksums[file] = _checksum(columns, names)
            scalars = [
                {"rule": run.rule.label} | {name: getattr(run, name) for name in _SCALARS}
                for run in runs
            ]
            metadata = {
                "schema_version": ELASTIC_FORMAT.version,
                "problem": fingerprint(problem),
                "runs": scalars,
                "tables": checksums,
            }
            settings = to_stored(config.model_dump(), target)
            ELASTIC.create(folder.folder, settings, metadata)
        return folder.path

    return write_with_fallback(write, path, ELASTIC.noun)


def load_elastic_runs(folder: Path) -> StoredElasticRuns:
    """Load the elastic scheduling runs in `folder`.

    Raises
    ------
    AsgradError
        If a file is damaged, or the files belong to different runs.
    """
    metadata = ELASTIC.read_metadata(folder)
    config = ProblemConfig.read(folder / CONFIG, {})
    tables = {file: read_table(folder / file) for file in _TABLES}
    for file, table in tables.items():
        if _checksum(table, _TABLES[file]) != metadata.get("tables", {}).get(file):
            raise AsgradError(
                f"run {folder} is damaged: {file} and {METADATA} belong to different runs."
            )
    runs, n_runs = [], len(metadata["runs"])
    for i, scalars in enumerate(metadata["runs"]):
        fields: dict[str, Any] = {
            key: np.nan if value is None else value for key, value in scalars.items()
        }
        for file, names in _TABLES.items():
            fields |= {name: tables[file][name].reshape(n_runs, -1)[i] for name in names}
        fields |= {name: fields[name].reshape(fields["steps"][-1], -1) for name in _TABLES[_ROUNDS]}
        fields["rule"] = parse_rule(str(folder), scalars["rule"])
        runs.append(ElasticResult(**fields))
    return StoredElasticRuns(runs, config, metadata["problem"])


def _checksum(table: dict[str, np.ndarray], names: Sequence[str]) -> int:
    """Return the CRC-32 of the named numeric columns, skipping missing ones."""
    return zlib.crc32(b"".join(table[name].tobytes() for name in names if name in table))
