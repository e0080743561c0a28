"""The limit `gradients`, which gives equal work to methods whose jobs differ in size."""

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.simulation import expected_cost
from cli.helpers import asgrad

UNEQUAL = "pure", ag.work.LocalSteps(n=[2, 5], stepsize=0.1)
THREADS = "gamma:scale=1,k=16+memory:write=0.05"
PROBLEM = ag.problems.Softmax("digits", n_workers=2, batch=8)


@pytest.mark.parametrize(
    ("limit", "seconds", "n_jobs"), [(0, 0, 0), (1, 2, 1), (4, 4, 2), (5, 5, 3), (10, 6, 4)]
)
def test_run_ends_with_the_arrival_that_reaches_the_limit(limit, seconds, n_jobs):
    """At 1 s per gradient, 2, 4, 9 and 11 gradients have arrived after 2, 4, 5 and 6 s."""
    options = {"n_workers": 2, "gradients": limit}
    trace = ag.simulate(UNEQUAL, "fixed", **options)
    assert trace.header.stopped_by == "gradients"
    for summary in trace.summary, ag.simulate(UNEQUAL, "fixed", record=False, **options):
        assert (summary.end_time, summary.n_computed) == (seconds, n_jobs)


@pytest.mark.parametrize(
    ("recipe", "times"),
    [
        ("rounds", "exponential:scale=linear"),
        ("m-sync:m=2+local-steps:n=3", "exponential+links:latency=0.5"),
        ("ringmaster:max_delay=2+local-steps:n=3", "exponential+outages:uptime=9,downtime=2"),
        ("leashed+local-steps:n=3", THREADS),
        ("d-psgd", "exponential"),
        ("ad-psgd", "exponential"),
    ],
)
def test_same_jobs_count_as_for_the_limit_on_jobs(recipe, times):
    longer = ag.simulate(recipe, times, n_workers=4, jobs=300).jobs
    order = np.argsort(longer.arrival_time[longer.delivered], kind="stable")
    n_jobs = int(np.argmax(longer.work[longer.delivered][order].cumsum() >= 200)) + 1
    trace = ag.simulate(recipe, times, n_workers=4, gradients=200)
    expected = ag.simulate(recipe, times, n_workers=4, jobs=n_jobs)
    assert trace.header.stopped_by == "gradients"
    np.testing.assert_equal(tuple(trace.jobs), tuple(expected.jobs))


def test_earlier_limit_on_jobs_keeps_its_name():
    assert (
        ag.simulate(UNEQUAL, "fixed", n_workers=2, jobs=3, gradients=10).header.stopped_by == "jobs"
    )


def test_cost_follows_the_gradients():
    cost = expected_cost("pure+local-steps:n=20", "fixed", n_workers=10, gradients=10**8)
    assert cost.jobs == pytest.approx(5e6, rel=0.01)


def test_threads_with_unequal_jobs_are_rejected():
    with pytest.raises(ag.AsgradError, match="got 2 to 5 gradients per job"):
        ag.simulate(("leashed", UNEQUAL[1]), THREADS, n_workers=2, gradients=10)


def test_command_accepts_the_limit():
    result = asgrad("simulate", "sync+local-steps:n=5", "--workers", "4", "--gradients", "140")
    assert "steps 7" in result.stdout


def test_resumed_training_counts_from_the_start(tmp_path):
    options = {"workers": ag.Virtual("fixed"), "checkpoints": ag.Checkpoints(tmp_path)}
    first = ag.train(PROBLEM, UNEQUAL, 0.1, gradients=4, **options)
    second = ag.train(PROBLEM, UNEQUAL, 0.1, gradients=10, resume=True, **options)
    assert [run.trace.n_gradients for run in (first, second)] == [4, 11]
    assert first.status == second.status == "gradients"


@pytest.mark.parametrize(
    ("recipe", "workers", "expected"),
    [
        ("pure+local-steps:n=7", ag.Threads(), 42),
        pytest.param("pure", ag.SharedMemory(), 40, marks=pytest.mark.slow),
        pytest.param("d-psgd", ag.Threads(), 40, marks=pytest.mark.slow),
    ],
)
def test_real_workers_stop_at_the_limit(recipe, workers, expected):
    run = ag.train(PROBLEM, recipe, 0.1, workers=workers, gradients=40)
    assert (run.status, run.trace.n_gradients) == ("gradients", expected)
