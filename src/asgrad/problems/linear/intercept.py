"""The intercept of a regression, which a penalty toward zero would bias."""

from __future__ import annotations

import numpy as np

from asgrad.problems.datasets.dataset import Dataset

_MAX_OFFSET = 5  # standard deviations


def find_intercept(data: Dataset, training: Dataset) -> tuple[int, float] | None:
    """Return the column and the value of the intercept, if it is to be centered at the labels.

    Arrays keep the textbook objective unless the labels of all `data` are far from zero.
    """
    rows = training.features
    if training.preprocessing is not None:
        return rows.shape[1] - 1, 1.0
    if not abs(data.targets.mean()) > _MAX_OFFSET * data.targets.std() > 0:
        return None
    low, high = rows.min(axis=0).toarray()[0], rows.max(axis=0).toarray()[0]
    columns = np.flatnonzero((low == high) & (low != 0))
    return (int(columns[-1]), float(low[columns[-1]])) if columns.size else None
