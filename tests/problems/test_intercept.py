"""The intercept of least squares starts at the mean label, where its penalty is zero."""

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad.problems import LeastSquares
from asgrad.problems.linear import dense_table

RNG = np.random.default_rng(0)
X = RNG.normal(size=(60, 3))
Y = X @ [6, -3, 0] + RNG.normal(size=60) + 1000
TABLE = pd.DataFrame(X, columns=[*"abc"]).assign(y=Y)
OPTIONS = {"n_workers": 1, "regularization": 0.1}


def get_center(problem, column=-1, value=1):
    return np.eye(problem.dim)[column] * problem.targets.mean() / value


@pytest.mark.parametrize("regularizer", ["l2", "nonconvex"])
@pytest.mark.parametrize("is_table", [True, False])
def test_objective_of_every_draw(regularizer, is_table):
    options = OPTIONS | {"regularizer": regularizer, "test": 0.2}
    if is_table:
        first = LeastSquares(TABLE, label="y", **options)
    else:
        first = LeastSquares(np.c_[np.full(60, 2), X], Y, **options)
    for problem in (first, first.redraw(1), first.redraw(2)._with_validation(0.3)):
        center = get_center(problem) if is_table else get_center(problem, 0, 2)
        assert problem.x0 == pytest.approx(center)
        rows, v = problem.features.toarray(), np.array([0.5, -1, 2, 3])
        residual = rows @ (center + v) - problem.targets
        penalty, slope = (v**2 / 2, v)
        if regularizer == "nonconvex":
            penalty, slope = v**2 / (1 + v**2), 2 * v / (1 + v**2) ** 2
        gradient = rows.T @ residual / len(rows) + 0.1 * slope
        loss = np.mean(residual**2) / 2 + 0.1 * sum(penalty)
        assert problem.loss(center + v) == pytest.approx(loss)
        assert problem.full_gradient(center + v) == pytest.approx(gradient)
        assert problem.for_worker(0).gradient(center + v, 0) == pytest.approx(gradient)


@pytest.mark.parametrize("form", ["sparse", "dense", "lazy", "lazy thread"])
def test_steps_follow_the_centered_penalty(form, monkeypatch):
    monkeypatch.setattr(dense_table, "benefits_from_table", lambda *_: form == "dense")
    regularizer = "lazy-l2" if "lazy" in form else "l2"
    problem = LeastSquares(TABLE, label="y", regularizer=regularizer, batch=60, **OPTIONS)
    rows, x = problem.features.toarray(), get_center(problem)
    for _ in range(20):
        slope = rows.T @ (rows @ x - problem.targets) / 60
        x = x - 0.2 * (slope + 0.1 * (x - get_center(problem)))
    if form == "lazy thread":
        workers = ag.SharedMemory(1, scheme="hogwild", record=False)
        found = ag.train(problem, "hogwild", 0.2, workers=workers, steps=20).model
    else:
        trace = ag.simulate("sync", "fixed", n_workers=1, steps=20)
        found = ag.replay(trace, problem, 0.2).models[:, 0]
    assert found == pytest.approx(x, rel=1e-9)


def test_given_start_stays():
    assert not LeastSquares(TABLE, label="y", x0="zeros").x0.any()


@pytest.mark.parametrize(("constant", "offset"), [(1, 3), (0, 1000)])
def test_other_arrays_keep_the_textbook_objective(constant, offset):
    rows, labels, x = np.c_[X, np.full(60, constant)], Y - 1000 + offset, np.ones(4)
    problem = LeastSquares(rows, labels, **OPTIONS)
    assert not problem.x0.any()
    assert problem.loss(x) == pytest.approx(np.mean((rows @ x - labels) ** 2) / 2 + 0.2)
