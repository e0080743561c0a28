"""σ²_{k,τ} and ν² against their definitions, written out as loops."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from asgrad.engine.replay.replay import replayed_models
from asgrad.theory import certify, variation
from asgrad.trace.sequences import arrivals, assignments

pytestmark = pytest.mark.slow

STEPSIZE, N_STEPS = 0.05, 23


@pytest.fixture(scope="module")
def problem():
    rng = np.random.default_rng(0)
    return ag.problems.Logistic(
        rng.normal(size=(40, 3)), rng.integers(0, 2, 40), n_workers=4, batch=3, split="label"
    )


def apart(problem, worker: int, x: np.ndarray) -> np.ndarray:
    """Return h = ∇f_worker(x) − ∇f(x)."""
    mean = np.mean([problem.local_gradient(x, i) for i in range(problem.n_workers)], axis=0)
    return problem.local_gradient(x, worker) - mean


def definitions(trace, problem, period: int) -> tuple[list[float], list[float]]:
    """Return σ²_{k,τ} for every k, and ‖Σ_{j=π_t}^{t−1} h_j(x_{π_j})‖² for every t."""
    workers, reads = arrivals(trace)
    x = [np.array(v) for v in replayed_models(trace, problem, STEPSIZE, range(trace.n_steps + 1))]
    correlations = []
    for k in range(-(-trace.n_steps // period)):
        largest, total = 0.0, np.zeros(problem.dim)
        for t in range(k * period, min((k + 1) * period, trace.n_steps)):
            total = total + apart(problem, workers[t], x[k * period])
            largest = max(largest, total @ total)
        correlations.append(largest)
    squares = []
    for t in range(trace.n_steps):
        terms = [apart(problem, workers[j], x[reads[j]]) for j in range(reads[t], t)]
        total = np.sum(terms, axis=0) if terms else np.zeros(problem.dim)
        squares.append(total @ total)
    return correlations, squares


@pytest.mark.parametrize("method", ["pure", "random", "ringmaster:max_delay=2"])
@pytest.mark.parametrize("period", [1, 5, 100])
def test_all_periods(problem, method, period):
    trace = ag.simulate(method, "exponential", n_workers=4, steps=N_STEPS, seed=2)
    actual = variation(trace, problem, STEPSIZE, period)
    correlations, squares = definitions(trace, problem, min(period, N_STEPS))
    assert actual.is_whole
    assert_allclose(actual.correlations, correlations, rtol=1e-9)
    assert actual.correlation == pytest.approx(np.mean(correlations))
    assert actual.delay_variance == pytest.approx(np.mean(squares))


def test_some_periods(problem):
    """Of 23 steps there are five periods of 5; the first, the middle and the last are taken."""
    trace = ag.simulate("pure", "linear", n_workers=4, steps=N_STEPS)
    actual = variation(trace, problem, STEPSIZE, 5, n_periods=3)
    correlations, squares = definitions(trace, problem, 5)
    assert (actual.periods.tolist(), actual.n_periods, actual.is_whole) == ([0, 2, 4], 5, False)
    assert_allclose(actual.correlations, np.array(correlations)[[0, 2, 4]], rtol=1e-9)
    some = [*squares[:5], *squares[10:15], *squares[20:]]
    assert actual.delay_variance == pytest.approx(np.mean(some))
    assert str(actual) == "σ²_{k,τ} and ν² over 3 of 5 periods of 5 steps, evenly spaced"


@pytest.mark.slow
def test_certificate_reports_partial_periods(problem):
    trace = ag.simulate("pure", "linear", n_workers=4, steps=N_STEPS)
    some, every = (certify(trace, problem, STEPSIZE, n_periods=n) for n in (2, None))
    assert f"\n{some.variation}\n" in str(some)
    assert " periods of " not in str(every)


def test_assignment_sequence(problem):
    """Entry t − 1 is k_t, whose job reads x_t, so the first period is evaluated at x_1."""
    trace = ag.simulate("shuffled", "linear", n_workers=4, steps=N_STEPS)
    actual = variation(trace, problem, STEPSIZE, 4, assigned=True)
    (x1,) = (np.array(x) for x in replayed_models(trace, problem, STEPSIZE, [1]))
    sums = np.cumsum([apart(problem, k, x1) for k in assignments(trace).worker[:4]], axis=0)
    assert actual.correlations[0] == pytest.approx(np.square(sums).sum(axis=1).max())
    assert_allclose(sums[-1], 0, atol=1e-12)  # a permutation uses every worker once
    assert actual.delay_variance == 0


def test_unsupported_runs_are_rejected(problem, error_line):
    waiting = ag.simulate("pure:wait=2", "linear", n_workers=4, steps=9)
    assert "one gradient" in error_line(lambda: variation(waiting, problem, STEPSIZE, 4))
    trace = ag.simulate("pure", "linear", n_workers=4, steps=9)
    one = ag.SharedMemory(scheme="leashed")  # no job is assigned after the last step
    alone = ag.problems.Tridiagonal(5, n_workers=1)
    run = ag.train(alone, "pure", STEPSIZE, workers=one, steps=1, evaluate_every=None)
    text = error_line(lambda: variation(run.trace, alone, STEPSIZE, 4, assigned=True))
    assert "must assign a job after its first step" in text
    assert any(text in reason for reason in ag.theory.certify(run.trace, alone, STEPSIZE).left_out)
    problem = ag.problems.Tridiagonal(5, n_workers=4)
    assert "diverged" in error_line(lambda: variation(trace, problem, 1e9, 4))
