"""The speed-up over minibatch SGD by the number of workers, and its formula for equal workers."""

import numpy as np
import pytest

import asgrad as ag
from asgrad import papers
from asgrad.experiments.papers.worker_counts import SpeedupCurve, SpeedupRuns


@pytest.mark.parametrize("rule", ["equal", "scale"])
@pytest.mark.parametrize(
    ("last", "status"),
    [
        (2**-0.24, "holds"),
        (2**-0.26, "does not hold"),
        (0.0, "inconclusive"),  # asynchronous SGD missed the target
        (np.inf, "inconclusive"),  # minibatch SGD missed it
    ],
)
def test_last_doubling_of_the_worst_curve_decides(rule, last, status):
    experiment, found = papers.KoloskovaWorkers(), SpeedupRuns()
    for case in experiment.cases(found):
        found.measured[case] = {"time": np.array([4.0, 8, 16]), "speedup": np.array([9.0, 1, 1])}
    found.measured[SpeedupCurve(rule, "with noise")]["speedup"][-1] = last
    assert experiment.judge(found)[-1].status == status


def test_exponent_needs_two_worker_counts(error_line):
    assert "workers" in error_line(lambda: papers.KoloskovaWorkers(workers=7))


def count_steps(delay):
    """Return the steps of tuned gradient descent with a fixed delay, without asgrad."""
    rates = np.outer(2 ** (np.arange(-48, 8) / 8), [0.1, 1.0])
    gradients = [np.ones_like(rates)]
    for step in range(400):
        gradients.append(gradients[-1] - rates * gradients[max(step - delay, 0)])
    is_above = np.square(gradients).mean(axis=2) > 1e-3
    return min(np.flatnonzero(column)[-1] + 1 for column in is_above.T)


@pytest.mark.slow
def test_equal_workers_match_delayed_gradient_descent():
    curve = papers.KoloskovaWorkers(workers=8).measure(SpeedupCurve("equal", "without noise"), "")
    expected = {n: count_steps(0) / np.ceil(count_steps(n - 1) / n) for n in (4, 8)}
    assert {row["time"]: row["speedup"] for row in curve} == pytest.approx(expected)


@pytest.mark.long
def test_run_is_stored_and_reopened(tmp_path):
    done = papers.reproduce("koloskova-workers:workers=8", out=tmp_path / "run")
    assert done.verdicts[1].status == "not reproduced in our setting"  # stale=drop
    assert done.figure.is_file()
    assert papers.reproduce("koloskova-workers", out=done.folder).verdicts == done.verdicts


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 4, 16])
def test_formula_for_equal_workers(n):
    """The formula is the limit for a large condition number, here 200."""
    problem = ag.problems.Quadratic([0.005, 1.0], n_workers=n)

    def tune_rate(method):
        """Return the best decrease of log ‖∇f‖ in 1200 seconds."""
        trace = ag.simulate(method, "fixed", n_workers=n, until_time=1200)
        low, high = 0.01, 4.0
        for _ in range(4):
            grid = np.geomspace(low, high, 16)
            norms = ag.replay(trace, problem, grid, evaluations=2).gradient_norm
            best = np.nanargmin(norms[-1])
            low, high = grid[np.clip([best - 1, best + 1], 0, 15)]
        return np.log(norms[0, best] / norms[-1, best])

    speedup = tune_rate("pure+koloskova") / tune_rate("sync")
    assert speedup == pytest.approx(n * np.sin(np.pi / (4 * n - 2)), rel=0.02)
