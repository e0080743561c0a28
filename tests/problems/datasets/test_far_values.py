"""Far values count as missing and are marked, in training, in test sets and in predictions."""

import json
from dataclasses import asdict

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.problems.datasets.encoding import Encoding

RNG = np.random.default_rng(0)
DOSES = RNG.normal(100, 20, 200)
TABLE = pd.DataFrame({"dose": DOSES, "y": RNG.integers(2, size=200)})
OPTIONS = {"label": "y", "n_workers": 1, "split": "contiguous"}


def with_cells(values, *cells):
    return np.concatenate([cells, values[len(cells) :]])


def standardize(values, training):
    median = np.nanmedian(training)
    filled = np.nan_to_num(training, nan=median)
    return (np.nan_to_num(values, nan=median) - filled.mean()) / filled.std()


@pytest.mark.parametrize(
    ("values", "cells"),
    [
        (DOSES, [110110]),
        (DOSES, [-9999] * 12 + [1e6]),
        (DOSES // 20, [-99, -99, 999, 999]),
        (DOSES, [9530, 10120, 8870, 12240]),
        (DOSES, [-9999, -8888, -7777]),
        (DOSES // 20, [444]),
    ],
)
def test_far_values_are_imputed_and_noted(values, cells):
    problem = ag.problems.Logistic(TABLE.assign(dose=with_cells(values, *cells)), **OPTIONS)
    blank = with_cells(values, *[np.nan] * len(cells))
    assert problem.features.toarray()[:, 0] == pytest.approx(standardize(blank, blank))
    (note,) = (note for note in problem.notes if "far value" in note)
    assert note.startswith(f"{len(cells)} far value")
    assert f"'dose' ({min(cells):g}" in note


def test_test_rows_and_new_rows_have_the_limits_of_training():
    new = pd.DataFrame({"dose": [90, 1e5, 250], "y": [0, 1, 0]})
    expected = standardize(np.array([90, np.nan, 250]), DOSES)
    problem = ag.problems.Logistic(TABLE, test=new, **OPTIONS)
    assert problem.test_features.toarray()[:, 0] == pytest.approx(expected)
    assert "1 far value of 'dose' (100000) counted as missing in the test rows" in problem.notes
    stored = json.loads(json.dumps(asdict(problem.preprocessing._encoding), allow_nan=False))
    with pytest.warns(AsgradWarning, match="1 far value of 'dose'"):
        assert Encoding(**stored).encode(new).features.toarray()[:, 0] == pytest.approx(expected)


def test_every_seed_blanks_the_typo():
    table = TABLE.assign(dose=with_cells(DOSES, 110110))
    problem = ag.problems.Logistic(table, test=0.5, **OPTIONS)
    for drawn in map(problem.redraw, range(6)):
        assert abs(drawn.test_features[:, 0]).max() < 6
        assert 15 < drawn.preprocessing.to_dict()["scale"][0] < 25


@pytest.mark.parametrize(
    "values", [with_cells(DOSES, 1e5), np.exp(DOSES / 20), with_cells(DOSES * 5, 999, 999)]
)
def test_real_extremes_stay(values):
    table = pd.DataFrame({"dose": values, "y": values + RNG.normal(size=200) * values.std() / 3})
    features = ag.problems.LeastSquares(table, **OPTIONS).features.toarray()
    assert features[:, 0] == pytest.approx(standardize(values, values))


@pytest.mark.parametrize("levels", [[0, 1, 2, 1000], [0] * 199 + [500]])
def test_common_level_and_only_nonzero_value_stay(levels):
    values = np.resize(np.array(levels, float), 200)
    features = ag.problems.Logistic(TABLE.assign(dose=values), **OPTIONS).features.toarray()
    assert features[:, 0] == pytest.approx(standardize(values, values))


def test_code_in_the_label_is_missing_unless_the_marks_are_given():
    table = TABLE.assign(y=with_cells(RNG.normal(size=200), 999, 999))
    data = ag.problems.load(table, label="y")
    assert data.targets.tolist() == table.y[table.y != 999].tolist()
    assert "999 counts as missing: 'y'" in data.notes
    assert ag.problems.load(table, label="y", missing=["NA"]).targets.max() == 999


def test_heavy_tail_keeps_a_large_new_value():
    sizes = np.exp(DOSES / 10)
    new = pd.DataFrame({"dose": [15 * sizes.max(), -15 * sizes.max()], "y": [0, 1]})
    problem = ag.problems.Logistic(TABLE.assign(dose=sizes), test=new, **OPTIONS)
    expected = standardize(np.array([15 * sizes.max(), np.nan]), sizes)
    assert problem.test_features.toarray()[:, 0] == pytest.approx(expected)


@pytest.mark.parametrize(("other", "stays"), [(400, True), (100, False), (1e7, False)])
def test_value_stays_if_its_row_is_extreme_in_another_column(other, stays):
    table = TABLE.assign(dose=with_cells(DOSES, 1e4), weight=with_cells(DOSES[::-1], other))
    values = with_cells(DOSES, 1e4 if stays else np.nan)
    features = ag.problems.Logistic(table, **OPTIONS).features.toarray()
    assert features[:, 0] == pytest.approx(standardize(values, values))


@pytest.mark.parametrize(("cells", "stays"), [([1e4, 2e4, 3e4], True), ([1e4] * 3, False)])
def test_row_that_is_large_throughout_stays_unlike_a_repeated_mark(cells, stays):
    columns = {f"x{i}": with_cells(np.roll(DOSES, i), cell) for i, cell in enumerate(cells)}
    problem = ag.problems.Logistic(pd.DataFrame(columns).assign(y=TABLE.y), **OPTIONS)
    values = with_cells(DOSES, 1e4 if stays else np.nan)
    assert problem.features.toarray()[:, 0] == pytest.approx(standardize(values, values))


def test_each_side_has_a_mark_with_a_mean_square_of_one():
    table = TABLE.assign(dose=with_cells(DOSES, 1e5, 2e5, *[-9999] * 8, np.nan))
    problem = ag.problems.Logistic(table, **OPTIONS)
    names = "dose", "dose=(far below)", "dose=(far above)", "(intercept)"
    assert problem.preprocessing.feature_names == names
    expected = np.zeros((200, 2))
    expected[2:10, 0], expected[:2, 1] = 5, 10
    assert problem.features.toarray()[:, 1:3] == pytest.approx(expected)


def test_mark_of_one_typo_stays_small():
    problem = ag.problems.Logistic(TABLE.assign(dose=with_cells(DOSES, 1e6)), **OPTIONS)
    assert problem.features[0, 1] == 10 < 200**0.5


@pytest.mark.filterwarnings("ignore:.*alone predicts")
def test_common_far_value_is_learned_and_predicted_without_a_warning():
    volts = np.where(np.arange(200) % 5 < 2, 0, 230 + DOSES / 20)
    table = pd.DataFrame({"volts": volts, "y": 4.0 * (volts > 0)})
    problem = ag.problems.LeastSquares(table, **OPTIONS)
    weights = np.linalg.lstsq(problem.features.toarray(), problem.targets)[0]
    stored = Encoding(**json.loads(json.dumps(asdict(problem.preprocessing._encoding))))
    new = stored.encode(pd.DataFrame({"volts": [0, 235, np.nan]}))
    assert new.features @ weights == pytest.approx([0, 4, 4], abs=1e-9)
    with pytest.warns(AsgradWarning, match="far outside that range in 1 row, such as 235000"):
        stored.encode(pd.DataFrame({"volts": [0, 235_000]}))


@pytest.mark.filterwarnings("ignore:.*alone predicts")
def test_no_seed_erases_a_rare_class_that_the_first_split_kept():
    values = with_cells(np.tile(DOSES, 5) + RNG.normal(size=1000), *RNG.uniform(4e3, 8e3, 21))
    table = pd.DataFrame({"dose": values, "y": values > 1e3})
    built = [ag.problems.Logistic(table, test=0.2, seed=seed, **OPTIONS) for seed in range(8)]
    assert {problem.dim for problem in built} == {2, 3}
    for problem in {problem.dim: problem for problem in built}.values():
        for drawn in map(problem.redraw, range(6)):
            is_large = drawn.features.toarray()[:, -2] > 2
            assert np.array_equal(is_large, drawn.targets > 0)
