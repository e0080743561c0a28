"""A virtual worker without restarts left stays offline, through outages and on resuming."""

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from compat.own_classes import BrokenWorker

pytest.importorskip("safetensors")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")]

TIMES = "fixed:scale=1+away:workers=1/1,begins=3.5/7.5,ends=5.5/8.5"


def train(method="pure", times=TIMES, restarts=1, n_errors=2, **options):
    workers = ag.Virtual(times, restarts=restarts)
    return ag.train(BrokenWorker(n_errors), method, 0.05, workers=workers, **options)


def test_worker_stays_offline_after_its_outages():
    """Worker 1 fails at 1 s and 2 s. The other two deliver a gradient every second."""
    run = train(until_time=10)
    assert_array_equal(run.trace.absences, [[1], [2.0], [np.nan]])
    assert_array_equal(run.trace.step_times, np.repeat(np.arange(1.0, 11.0), 2))
    assert run.missing_workers == [1]


def test_run_does_not_wait_for_the_end_of_its_outage():
    """Worker 1 fails at 1 s, and the other two deliver the first round at 4 s."""
    times = "fixed:scale=4/1/4+away:workers=1,begins=2,ends=50"
    run = train("sync", times, restarts=0, until_time=100)
    assert (run.status, run.trace.header.end_time) == (ag.training.StopReason.TOO_FEW_WORKERS, 4)


@pytest.mark.parametrize("links", ["", "+links:latency=0.125,server_bandwidth=256"])
@pytest.mark.parametrize("method", ["pure", "random", "minibatch:distinct=false", "rounds"])
@pytest.mark.parametrize("stop", [3, 4, 6])
def test_worker_stays_offline_on_resuming(stop, method, links, tmp_path):
    """The stops are before, in and after an outage."""
    options = {"restarts": 0, "n_errors": 1, "method": method, "times": TIMES + links}
    whole = train(until_time=30, **options)
    assert_array_equal(whole.trace.absences.end_time, [np.nan])
    options["checkpoints"] = ag.Checkpoints(tmp_path)
    train(until_time=stop, **options)
    resumed = train(until_time=30, resume=True, **options)
    assert resumed.trace.equals(whole.trace)
    assert_array_equal(resumed.model, whole.model)


@pytest.mark.parametrize(("links", "delay"), [("", 1), ("+links:latency=0.125", 1.25)])
@pytest.mark.parametrize(("stop", "returns"), [(4, 5.5), (6, 6)])
def test_worker_returns_if_the_resumed_run_allows_more_restarts(
    stop, returns, links, delay, tmp_path
):
    options = {"times": TIMES + links, "checkpoints": ag.Checkpoints(tmp_path)}
    train(until_time=stop, **options)
    trace = train(restarts=5, until_time=10, resume=True, **options).trace
    assert trace.absences.end_time.tolist() == [returns, 8.5]
    jobs = trace.jobs
    assert jobs.arrival_time[jobs.delivered & (jobs.worker == 1)][0] == returns + delay
