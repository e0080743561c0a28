"""Seeds scale a table by their own training rows, and subsamples weight each shard by its size."""

import numpy as np
import pandas as pd
import pytest
from numpy.testing import assert_allclose

import asgrad as ag

RNG = np.random.default_rng(0)
FRAME = pd.DataFrame({"dose": RNG.lognormal(size=60), "y": RNG.normal(size=60)})
FRAME["kind"] = [f"rare{i}" if i < 12 else "ab"[i % 2] for i in range(60)]
FRAME.loc[::7, "dose"] = np.nan


def make_table(frame=FRAME):
    return ag.problems.LeastSquares(frame, label="y", test=0.3, n_workers=2)


def make_subsampled():
    """Return a problem with an accuracy of 90%, and of 50% on the pooled subsample."""
    owners = np.arange(100) >= 90
    return ag.problems.Logistic(
        np.ones((100, 1)), owners, split=owners, evaluation_rows=10, x0=[-9]
    )


@pytest.mark.usefixtures("no_warnings")
@pytest.mark.parametrize("seed", [1, 2])
def test_seed_keeps_the_features_and_scales_by_its_own_rows(seed):
    problem = make_table()
    drawn = problem.redraw(seed)
    assert drawn.preprocessing.feature_names == problem.preprocessing.feature_names
    training, test = (FRAME.set_index("y").loc[y] for y in (drawn.targets, drawn.test_targets))
    doses = training.dose.fillna(median := training.dose.median())
    for rows, features in (training, drawn.features), (test, drawn.test_features):
        expected = (rows.dose.fillna(median) - doses.mean()) / doses.std(ddof=0)
        assert_allclose(features[:, 0].toarray().ravel(), expected)
        assert_allclose(drawn.preprocessing.transform(rows).toarray(), features.toarray())


@pytest.mark.parametrize("other", [0.0, np.nan])
def test_column_that_varies_only_in_the_test_rows_is_zero(other):
    first = make_table()
    is_held = FRAME.y.isin(first.redraw(1).test_targets) & FRAME.y.isin(first.targets)
    problem = make_table(FRAME.assign(dose=np.where(is_held, 1e6 * FRAME.y**2, other)))
    drawn = problem.redraw(1)
    assert drawn.preprocessing.feature_names[0] == "dose"
    assert drawn.features[:, 0].count_nonzero() == drawn.test_features[:, 0].count_nonzero() == 0


def test_accuracy_of_a_subsample_weights_the_shards():
    trace = ag.simulate("sync", "fixed", n_workers=2, steps=2)
    assert_allclose(ag.replay(trace, make_subsampled(), 0.1).accuracy, 0.9)
