"""Problems on dense data, and a short summary of their models, for programs and stored runs."""

import numpy as np

import asgrad as ag

RTOL = {"float64": 1e-9, "float32": 1e-4}
"""The tolerance of `asgrad verify` after a change of rounding."""


def make_problem(kind="Logistic", data="breast-cancer", **options):
    """Return a built-in problem. `data` is a name, or [rows, features, classes] of dense data.

    That data is derived from integers, so it has the same bits on every platform.
    """
    if not isinstance(data, str):
        n_rows, n_features, n_classes = data
        index = np.arange(n_rows * n_features, dtype=np.int64).reshape(n_rows, n_features)
        codes = (index**2 % 1000003) ** 2 % 1000003 % 1000
        data = (codes - 499.5) / 500, codes[:, :n_classes].argmax(axis=1)
    return getattr(ag.problems, kind)(data, **options)


def sketch(models):
    """Return the distances of each column of `models` from eight fixed points.

    A projection would not do, because it can cancel to rounding noise.
    """
    models = np.asarray(models, float).reshape(len(models), -1)
    points = np.cos(np.outer(np.arange(1, 9), np.arange(len(models)) ** 2 % 1009))
    size = np.sqrt(np.mean(models**2, axis=0))
    return np.linalg.norm(models - points[:, :, None] * size, axis=1)
