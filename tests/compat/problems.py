"""Build the problems that manifests describe."""

import numpy as np

import asgrad as ag


def make_problem(kind="Logistic", data="breast-cancer", **options):
    """Return a problem. `data` is a name, or [rows, features, classes] of dense data.

    That data is derived from integers, so it has the same bits on every platform.
    """
    if kind == "batch-norm":
        from compat.own_modules import make_normalized_problem

        return make_normalized_problem(**options)
    if not isinstance(data, str):
        n_rows, n_features, n_classes = data
        index = np.arange(n_rows * n_features, dtype=np.int64).reshape(n_rows, n_features)
        codes = (index**2 % 1000003) ** 2 % 1000003 % 1000
        data = (codes - 499.5) / 500, codes[:, :n_classes].argmax(axis=1)
    return getattr(ag.problems, kind)(data, **options)
