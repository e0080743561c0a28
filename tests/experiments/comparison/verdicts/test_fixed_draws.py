"""A user's problem that ignores the seed gives one sample of its noise, however many seeds run."""

import numpy as np
import pytest

import asgrad as ag

pytestmark = pytest.mark.usefixtures("no_figures")
OPTIONS = {"stepsizes": [0.1], "steps": 10, "metric": "loss", "seeds": 6, "evaluations": 5}


class OwnGenerator(ag.Problem):
    n_workers, dim, evaluates_gradient = 2, 1, False

    def gradient(self, x, worker, draw=0, rng=None):
        return x - 1 + np.random.default_rng([worker, draw]).normal()

    def loss(self, x):
        return float((x[0] - 1) ** 2 / 2)


@pytest.mark.parametrize(
    ("problem", "has_verdict"),
    [(OwnGenerator(), False), (ag.problems.Tridiagonal(4, n_workers=2, noise=0.0), True)],
)
def test_equal_curves_are_exact_only_for_a_built_in_problem(problem, has_verdict):
    run = ag.compare(problem, "fixed:1,2", ["sync", "pure"], **OPTIONS)
    assert ("No verdict: all 6 seeds give the same curves." not in str(run)) == has_verdict
