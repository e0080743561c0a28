"""Rows that are kept for testing, apart from those that a run is trained on."""

from __future__ import annotations

from dataclasses import replace
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
from scipy import sparse

from asgrad.errors import AsgradError, ArgumentTypeError, short_repr
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.problems.data import Dataset, check_columns, load


def hold_out(
    owner: str, data: Dataset, test: Any, seed: int
) -> tuple[Dataset, Dataset | None, np.ndarray, list[str]]:
    """Return rows for training, those for testing if any, which of `data` the former are, and what
    is to be said of them.

    Parameters
    ----------
    owner : str
        Whose, for error messages.
    data : Dataset
    test : float in (0, 1), str, path, Dataset, (features, targets) or None
        A share of the rows, drawn uniformly, without regard to targets or workers, from a stream of
        its own under `seed`; or other rows, of the same features. Of two LIBSVM files the second
        may name features that the first does not: no model can have learnt them, they are left out.
    seed : int >= 0

    Raises
    ------
    AsgradError
        If the share leaves no rows, or the test rows are of another kind.
    """
    every = np.arange(data.targets.size)
    if test is None:
        return data, None, every, []
    if isinstance(test, Real) and not isinstance(test, bool):
        held = _drawn(owner, every.size, float(test), seed)
        note = f"{held.sum()} of {every.size} rows, drawn at random, are for testing"
        return data.take(every[~held]), data.take(every[held]), every[~held], [note]
    if not isinstance(test, str | Path | Dataset | tuple):
        raise ArgumentTypeError(
            f"{owner}: test must be a share such as 0.2, a name, a path or (features, targets), "
            f"got {short_repr(test)}."
        )
    try:
        rows = load(test)
    except AsgradError as error:  # it speaks of data
        raise type(error)(f"{owner}: test: {error}") from error
    rows, note = _with_features_of(owner, data, rows)
    return data, rows, every, [note]


def _drawn(owner: str, n_rows: int, share: float, seed: int) -> np.ndarray:
    """Return which rows are for testing, bool, where these are a share of them."""
    if not 0 < share < 1:
        raise AsgradError(f"{owner}: test as a share must lie between 0 and 1, got {share:g}.")
    n_test = round(share * n_rows)
    if not 0 < n_test < n_rows:
        raise AsgradError(
            f"{owner}: test must leave rows for training and for testing, got {n_test} of "
            f"{n_rows} rows for testing."
        )
    held = np.zeros(n_rows, bool)
    held[generator(stream_key(seed, Purpose.TEST)).permutation(n_rows)[:n_test]] = True
    return held


def _with_features_of(owner: str, data: Dataset, rows: Dataset) -> tuple[Dataset, str]:
    """Return test rows with the features of the training data, and what is to be said of them."""
    note = f"{rows.targets.size} rows of {rows.name} are for testing"
    n_features, found = data.features.shape[1], rows.features.shape[1]
    if rows.zero_based is not None and data.zero_based is not None:
        if rows.zero_based and rows.features.nnz and not data.zero_based:
            raise AsgradError(
                f"{owner}: test rows must count features as the training rows do, got index 0 in "
                f"{rows.name}, and none in {data.name}."
            )
        if data.zero_based and not rows.zero_based:
            # The other file happens to lack index 0.
            first = sparse.csr_matrix((rows.targets.size, 1))
            rows = replace(rows, features=sparse.hstack([first, rows.features], "csr"))
            found += 1
        if found > n_features:
            note += f", without {found - n_features} features that no training row has"
        features = rows.features.copy()
        features.resize(rows.targets.size, n_features)
        rows = replace(rows, features=features)
    elif found != n_features:
        raise AsgradError(
            f"{owner}: test rows must have the {n_features} features of the training rows, got "
            f"{found}."
        )
    check_columns(owner, data.columns, rows.columns)
    return rows, note
