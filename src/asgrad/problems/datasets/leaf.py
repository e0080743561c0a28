"""Reader for the JSON files of the LEAF benchmark, which group the samples by user.

A file holds {"users": [NAME, ...], "user_data": {NAME: {"x": [...], "y": [...]}, ...}}.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

import numpy as np
from scipy import sparse

from asgrad._base.limits import explain_exhaustion, read_limited
from asgrad.errors import AsgradError, describe_error, pluralize, short_repr

MAX_LEAF_BYTES = 1_000_000_000
"""Maximum size of one file."""


class Samples(NamedTuple):
    """The samples of all users, the user of each sample, and a message on skipped users."""

    features: sparse.csr_matrix
    targets: np.ndarray
    owners: np.ndarray
    notes: tuple[str, ...]


def find_leaf_files(path: Path) -> tuple[list[Path], list[Path]]:
    """Return the training and the test files at `path`; both are empty if it is not LEAF data.

    `path` is a JSON file, a folder of them, or a folder with train/ and test/, possibly in data/.
    """
    if not path.is_dir():
        return [path] if path.suffix.lower() == ".json" and path.is_file() else [], []
    for folder in (path, path / "data"):
        if training := sorted(folder.glob("train/*.json")):
            return training, sorted(folder.glob("test/*.json"))
    return sorted(path.glob("*.json")), []


def read_leaf(files: list[Path]) -> Samples:
    """Read LEAF files. The samples of a user who occurs in several files are combined."""
    blocks: list[sparse.csr_matrix] = []
    targets, owners, users = [], [], set()
    for path in files:
        for user, samples in _read_users(path).items():
            users.add(user)
            where = f"data: {path}, user {short_repr(user)}"
            x, y = (_to_array(where, samples, key) for key in "xy")
            if y.shape != x.shape[:1]:
                raise AsgradError(
                    f"{where}: y must have one label for each of the {len(x)} samples in x, got "
                    f"the shape {y.shape}."
                )
            if y.size == 0:
                continue
            x = x.reshape(y.size, x.size // y.size)
            if blocks and x.shape[1] != blocks[0].shape[1]:
                raise AsgradError(
                    f"{where}: samples must have {blocks[0].shape[1]} features like those of the "
                    f"first user, got {x.shape[1]}."
                )
            blocks.append(sparse.csr_matrix(x))
            targets.append(y)
            owners.append(user)
    if not blocks:
        raise AsgradError(f"data: {files[0]} is empty: no user has a sample.")
    n_empty = len(users.difference(owners))
    return Samples(
        sparse.vstack(blocks, "csr"),
        np.concatenate(targets),
        np.repeat(owners, [y.size for y in targets]),
        (f"skipped {pluralize(n_empty, 'user')} without samples",) if n_empty else (),
    )


def _read_users(path: Path) -> dict[str, object]:
    """Return the samples of each user that a file lists."""
    try:
        with explain_exhaustion():
            content = json.loads(read_limited(path, MAX_LEAF_BYTES))
    except AsgradError:
        raise
    except (OSError, ValueError, RecursionError) as error:
        raise AsgradError(f"data: {path} is not readable JSON: {describe_error(error)}") from error
    data = content.get("user_data") if isinstance(content, dict) else None
    if not isinstance(data, dict) or not isinstance(content.get("users", []), list):
        raise AsgradError(
            f'data: {path} must be a LEAF file with the list "users" and the object "user_data". '
            "Save other data as CSV."
        )
    return {str(user): data.get(str(user)) for user in content.get("users", data)}


def _to_array(where: str, samples: object, key: str) -> np.ndarray:
    """Return the list `key` of a user's samples as a float64 array."""
    values = samples.get(key) if isinstance(samples, dict) else None
    if not isinstance(values, list):
        raise AsgradError(f'{where}: "user_data" must hold the lists "x" and "y" for every user.')
    try:
        return np.array(values, np.float64)
    except TypeError, ValueError, OverflowError:
        raise AsgradError(
            f"{where}: {key} must hold numbers, equally many per sample, got "
            f"{short_repr(values[0])}. Convert text and image files to features first."
        ) from None
