"""The warning on test rows that repeat training rows."""

import warnings

import numpy as np
import pandas as pd
import pytest
from scipy import sparse

import asgrad as ag

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(200, 12)).round(1), RNG.integers(2, size=200)
FRAME = pd.DataFrame(X).add_prefix("x").assign(y=Y)


def build(data, **options):
    """Return the problem and its warnings on duplicates."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        problem = ag.problems.Softmax(data, n_workers=2, **options)
    return problem, [str(each.message) for each in caught if "duplicates" in str(each.message)]


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (FRAME[:150], {"label": "y", "test": FRAME[100:]}),
        ((X[:150], Y[:150]), {"test": (X[100:], Y[100:])}),
    ],
)
def test_overlapping_test_set(data, options):
    _, [text] = build(data, **options)
    assert "50% of the test rows" in text


def test_copies_of_rows_that_could_rarely_coincide():
    few = FRAME[["x0", "x1", "x2", "x3"]].mul(4).round().assign(y=Y)
    words = sparse.random(1000, 2000, density=0.003, random_state=0) > 0
    assert "100% of the test rows" in build(few, label="y", test=few[:50])[1][0]
    assert build((sparse.vstack([words] * 3), np.tile(Y, 15)), test=0.2)[1]


@pytest.mark.usefixtures("no_figures")
def test_repeated_rows_warn_once_and_the_comparison_stores_it(tmp_path):
    problem, [text] = build(pd.concat([FRAME] * 3, ignore_index=True), label="y", test=0.2)
    assert (problem.targets.size, problem.test_targets.size) == (480, 120)
    with warnings.catch_warnings(record=True, action="always") as caught:
        ag.compare(problem, "fixed", "sync", stepsizes=[0.1], seeds=2, steps=4, out=tmp_path / "r")
    assert not any("duplicates" in str(each.message) for each in caught)
    assert text.removeprefix("test: ") in ag.Comparison.load(tmp_path / "r").scenarios[0].warnings


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (FRAME, {"label": "y"}),
        (FRAME[["x0", "x1", "y"]].round(), {"label": "y"}),  # few values coincide by chance
        ((X[:, :4] > 0, Y), {}),
        ((sparse.csr_matrix(X * (np.arange(200) % 3 > 0)[:, None]), Y), {}),  # empty rows
        ("digits", {}),
        ("breast-cancer", {}),
    ],
)
def test_ordinary_data_is_silent(data, options):
    assert not build(data, test=0.2, **options)[1]
