"""The check of a metric's inputs must not change what the metric computes."""

import threading
from functools import partial

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.problems.score_inputs import describe_misreading

pytestmark = pytest.mark.slow
A = np.random.default_rng(0).normal(size=(120, 3))
Y = (A.sum(axis=1) > 0.5).astype(int)
SEEN = []


@pytest.fixture
def problem():
    SEEN.clear()
    return ag.problems.Logistic(A, Y, n_workers=2, batch=8)


def replay(problem, metric):
    trace = ag.simulate("sync", "fixed", n_workers=2, steps=3)
    return ag.replay(trace, problem, 0.1, metric=metric)


def accumulate(y, p, seen):
    """Return the accuracy. Probabilities cause an error, and then stay in `seen`."""
    seen.append(2 * y + p)
    counts = np.bincount(np.concatenate(seen), minlength=4)
    seen.clear()
    return (counts[0] + counts[3]) / y.size


class Meter:
    def __init__(self, lock=None):
        self.seen, self.lock = [], lock

    def __call__(self, y, p):
        return accumulate(y, p, self.seen)


class Accuracy(ag.Score):
    def __init__(self):
        super().__init__(Meter(), "hits")


def enclose(seen):
    return lambda y, p: accumulate(y, p, seen)


@pytest.mark.parametrize(
    "metric",
    [
        Meter(),
        Meter().__call__,
        Meter(threading.Lock()),
        Accuracy(),
        enclose([]),
        partial(enclose([])),
        partial(accumulate, seen=[]),
        lambda y, p, seen=[]: accumulate(y, p, seen),
    ],
)
def test_metric_with_state(problem, metric):
    result = replay(problem, metric)
    assert result.accuracy[-1, 0] == np.mean((A @ result.models[:, 0] > 0) == Y)


def test_error_of_global_state_names_the_remedy(problem):
    def hits(y, p):
        return accumulate(y, p, SEEN)

    assert replay(problem, ag.Score(hits, check_inputs=False)).accuracy[-1, 0] > 0.5
    with pytest.raises(ag.AsgradError, match="check_inputs=False"):
        replay(problem, hits)


def test_closure_is_still_checked(problem):
    from sklearn import metrics

    score = ag.Score(lambda y, p: metrics.roc_auc_score(y, p))
    assert "expects probabilities" in describe_misreading("compare", problem, score)


def test_own_function_gets_only_class_numbers():
    SEEN.clear()
    problem = ag.problems.Softmax(A, 3 + np.arange(120) % 6, n_workers=2)
    score = ag.Score(lambda y, p: SEEN.extend([*y, *p]) or -np.mean(abs(y - p)))
    assert not describe_misreading("compare", problem, score)
    assert set(SEEN) == set(range(6))


@pytest.mark.parametrize(
    "run",
    [ag.compare, pytest.param(partial(ag.sweep, vary={"steps": [6]}), marks=pytest.mark.long)],
)
def test_random_metric_resumes_after_other_draws(problem, tmp_path, run):
    rng = np.random.default_rng(0)
    score = ag.Score(lambda y, p: rng.choice(y == p, 30).mean(), greater_is_better=True)
    describe_misreading("compare", problem, score)
    assert rng.random() == np.random.default_rng(0).random()
    options = {"metric": score, "stepsizes": [0.1], "seeds": 1, "out": tmp_path / "run"}
    options |= {"steps": 6} if run is ag.compare else {}
    first = run(problem, "linear", ["pure"], **options)
    with pytest.warns(AsgradWarning, match="with one seed differ"):
        resumed = run(problem, "linear", ["pure"], resume=True, **options)
    assert resumed.to_frame().score.tolist() == first.to_frame().score.tolist()
