"""The shortcuts for large tables, against Python, SciPy and scikit-learn."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pytest
from scipy import sparse
from sklearn.impute import SimpleImputer
from sklearn.preprocessing import StandardScaler

import asgrad as ag
from asgrad._base.tables.column import Column
from asgrad.experiments.comparison.config import CompareConfig
from asgrad.problems.datasets import loading
from asgrad.problems.fingerprint import fingerprint


def assert_same_rows(rows, matrix):
    expected = sparse.csr_matrix(matrix)
    assert rows.shape == expected.shape
    for name in ("data", "indices", "indptr"):
        np.testing.assert_array_equal(getattr(rows, name), getattr(expected, name), strict=True)


def test_arrow_reads_numbers_as_python_does():
    rng = np.random.default_rng(0)
    cells = ["", "-0", "1e-400", "4.9e-324", "9007199254740993", "nan(1)", "inf", "1e999"]
    cells += ["".join(rng.choice(list("0019.,+-eEx_ d"), rng.integers(1, 6))) for _ in range(2000)]
    cells += [f"{value:.25e}" for value in rng.normal(size=100)]
    results = {cell: Column(pa.array([cell])).plain for cell in cells}
    read = {cell: numbers[0] for cell, numbers in results.items() if numbers is not None}
    assert len(read) > 150
    for cell, number in read.items():
        assert "_" not in cell
        assert number.hex() == float(cell or "nan").hex()


@pytest.mark.parametrize("density", [0.3, 1])
@pytest.mark.parametrize("order", "CF")
def test_arrays_become_the_rows_of_scipy(density, order):
    rng = np.random.default_rng(1)
    matrix = np.array(rng.normal(size=(20, 3)) * (rng.random((20, 3)) < density), order=order)
    rows = ag.problems.load((matrix, np.arange(20))).features
    assert_same_rows(rows, matrix)
    assert not np.shares_memory(rows.data, matrix)


@pytest.mark.parametrize("n_rows", [40, 301])
def test_preprocessing_equals_that_of_scikit_learn(n_rows):
    rng = np.random.default_rng(n_rows)
    columns = rng.normal(size=(12, n_rows))
    columns[:6] = columns[:6].round()  # the medians are zeros of either sign
    columns[rng.random(columns.shape) < 0.1] = np.nan
    table = pa.table([*columns, rng.normal(size=n_rows)], list("abcdefghijkly"))
    data = ag.problems.load(table, label="y")
    imputer = SimpleImputer(strategy="median")
    scaled = StandardScaler().fit_transform(imputer.fit_transform(columns.T))
    assert_same_rows(data.features, np.column_stack([scaled, np.ones(n_rows)]))
    assert str(data.preprocessing.to_dict()["median"]) == str(imputer.statistics_.tolist())


def test_all_splits_share_one_reading(tmp_path, monkeypatch):
    table = np.column_stack([np.random.default_rng(2).normal(size=(200, 2)), np.arange(200) % 2])
    np.savetxt(path := tmp_path / "rows.csv", table, "%.4f", ",", header="a,b,y", comments="")
    monkeypatch.setattr(loading, "read_table", spy := Mock(wraps=loading.read_table))
    config = CompareConfig.read(None, {"data": str(path), "label": "y", "workers": 2, "test": 0.2})
    problems = config.build_problems()
    assert (len(problems), spy.call_count) == (2, 1)
    for split, problem in zip(config.split, problems.values(), strict=True):
        alone = config.model_copy(update={"split": [split]}).build_problems()
        assert fingerprint(problem) == fingerprint(alone)
    assert spy.call_count == 3
