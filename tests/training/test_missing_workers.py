"""A run that ends without some worker's data says so."""

from __future__ import annotations

import sys
import threading
import time
import warnings
from collections import Counter

import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.training.missing_workers import find_missing_workers, format_workers
from cli.helpers import asgrad
from support.waiting import wait_for

QUADRATIC = ag.problems.Quadratic([1.0, 2.0], n_workers=3, heterogeneity=1.0)


class FailsOnWorkerOne(ag.Problem):
    """f = ‖x‖²/2. From draw 1 on, worker 1 calls `fault` before each gradient."""

    n_workers, dim, is_split = 3, 2, False

    def __init__(self, fault):
        self.fault = fault

    def gradient(self, x, worker, draw=0, rng=None):
        if worker == 1 and draw >= 1:
            self.fault()
        time.sleep(0.001)
        return x

    def loss(self, x):
        return float(x @ x) / 2

    def full_gradient(self, x):
        return x


@pytest.mark.parametrize(
    ("method", "workers"),
    [("pure", ag.Threads()), ("pure", ag.Virtual("fixed")), ("ad-psgd:complete", ag.Threads())],
)
def test_failed_worker_is_in_result_summary_and_warning(method, workers):
    failed, later = [], Counter()

    def fail():
        failed.append(True)
        raise OSError("disk failed")

    def on_arrival(job):
        if len(failed) > ag.Threads().restarts:  # worker 1 has been dropped
            later[job.worker] += 1

    options = {"workers": workers, "until_time": 600.0, "evaluate_every": 0.05}
    options |= {"on_arrival": on_arrival, "on_evaluation": lambda: min(later[0], later[2]) > 20}
    with pytest.warns(AsgradWarning, match="without worker 1 .*OSError: disk failed"):
        run = ag.train(FailsOnWorkerOne(fail), method, 0.1, **options)
    assert (run.status, run.missing_workers) == ("callback", [1])
    assert repr(run).endswith("; ended without the data of worker 1>")


@pytest.mark.parametrize(
    ("method", "workers"),
    [
        ("pure", ag.Threads()),
        ("sync", ag.Virtual("fixed")),
        ("ad-psgd:complete", ag.Threads()),
        ("d-psgd", ag.Threads()),
    ],
)
def test_failing_worker_with_own_data_saves_the_run_and_raises(method, workers, tmp_path):
    class OwnData(FailsOnWorkerOne):
        is_split = True

    def fail():
        raise KeyError("site")

    options = {"workers": workers, "checkpoints": ag.Checkpoints(tmp_path / "run")}
    with pytest.raises(KeyError, match="site") as caught:
        ag.train(OwnData(fail), method, 0.1, until_time=600, **options)
    assert "the run is saved" in caught.value.__notes__[-1]
    repaired, arrivals = OwnData(lambda: None), []
    options |= {"on_evaluation": lambda: 1 in arrivals, "evaluate_every": 0.05, "resume": True}
    options |= {"on_arrival": lambda job: arrivals.append(job.worker)}
    run = ag.train(repaired, method, 0.1, until_time=600, **options)
    assert (run.status, run.missing_workers) == ("callback", [])
    assert sum("KeyError: 'site'" in failure for failure in run.failures) == 4
    assert ag.replay(run.trace, repaired, 0.1).models[:, 0].tolist() == run.model.tolist()


def test_gradient_without_a_worker_argument_has_shared_data():
    def gradient(x, draw):
        return [x][draw]

    problem = ag.Problem(gradient=gradient, loss=lambda x: x @ x, x0=[1.0], n_workers=2)
    with pytest.warns(AsgradWarning, match="without workers 0, 1 .*IndexError"):
        run = ag.train(problem, "sync", 0.5, workers=ag.Virtual("fixed"), steps=5)
    assert (run.status, run.model.tolist()) == ("too few workers", [0.5])


def test_error_of_a_time_model_is_no_missing_data():
    class OwnData(FailsOnWorkerOne):
        is_split = True

    class Broken(ag.times.Fixed):
        def begin(self, n_workers, seed):
            return super().begin(n_workers, seed)._replace(seconds=lambda *_: 1 / 0)

    with pytest.warns(AsgradWarning, match="ZeroDivisionError"):
        run = ag.train(OwnData(int), "d-psgd", 0.1, workers=ag.Threads(sleep=Broken()), steps=5)
    assert run.status == "too few workers"


def test_exit_in_a_gradient_does_not_pass_for_success():
    def gradient(x, worker, draw=0):
        return sys.exit(0) if draw else x

    problem = ag.Problem(gradient=gradient, loss=lambda x: x @ x, x0=[1.0], n_workers=1)
    with pytest.raises(ag.AsgradError, match="keeps raising SystemExit"):
        ag.train(problem, "pure", 0.1, steps=5)


def test_hung_worker_is_missing_before_its_timeout(monkeypatch):
    monkeypatch.setattr("asgrad.training.missing_workers._MIN_OVERDUE_SECONDS", 0.5)
    monkeypatch.setattr("asgrad.training.missing_workers._OVERDUE_FACTOR", 1.0)
    release = threading.Event()
    try:
        run = ag.train(
            FailsOnWorkerOne(lambda: wait_for(release.wait, 60)), "pure", 0.1, until_time=1.5
        )
    finally:
        release.set()
    assert (run.failures, run.missing_workers) == ([], [1])


@pytest.mark.parametrize(
    ("method", "limit", "status"),
    [
        ("pure", {"steps": 20}, "steps"),
        ("sync", {"steps": 20}, "steps"),
        ("pure", {"until_time": 0.4}, "time"),
    ],
)
@pytest.mark.filterwarnings("ignore:train. the run ended without")
def test_slow_callback_loses_no_worker(method, limit, status, monkeypatch):
    monkeypatch.setattr("asgrad.training.missing_workers._MIN_OVERDUE_SECONDS", 0.3)
    monkeypatch.setattr("asgrad.training.missing_workers._OVERDUE_FACTOR", 1.0)

    def validate(step, seconds):
        time.sleep(0.5 * (step == 19))

    assert ag.train(QUADRATIC, method, 0.1, on_step=validate, **limit).status == status


@pytest.mark.filterwarnings("ignore:train. the run ended without")
def test_worker_that_hangs_while_others_deliver_is_lost(monkeypatch):
    monkeypatch.setattr("asgrad.training.missing_workers._MIN_OVERDUE_SECONDS", 0.3)
    monkeypatch.setattr("asgrad.training.missing_workers._OVERDUE_FACTOR", 1.0)
    release = threading.Event()
    problem = type("OwnData", (FailsOnWorkerOne,), {"is_split": True})
    try:
        run = ag.train(problem(lambda: wait_for(release.wait, 60)), "pure", 0.1, until_time=1.0)
    finally:
        release.set()
    assert (run.status, run.failures) == ("missing data", [])


@pytest.mark.parametrize(
    ("slowest", "until_time", "expected"),
    [
        (5.0, 4.0, [2]),  # never delivered
        (5.0, 9.0, []),  # delivered at time 5
        (5.0, 1.5, []),  # two gradients cannot come from three workers
        (100.0, 190.0, []),  # silent for long, but not for this worker
    ],
)
def test_slow_worker_is_missing_until_it_delivers(slowest, until_time, expected):
    workers = ag.Virtual(ag.times.Fixed([1.0, 1.0, slowest]))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run = ag.train(QUADRATIC, "pure", 0.001, workers=workers, until_time=until_time)
    assert run.missing_workers == expected
    assert len(caught) == len(expected)


@pytest.mark.parametrize(("until_time", "expected"), [(4.0, [1]), (5.5, [1]), (7.0, [])])
def test_offline_worker_is_missing_until_it_delivers_again(until_time, expected):
    """Worker 1 is offline from 2.5 to 5, and delivers again at 6."""
    times = ag.times.Fixed(), ag.times.ScheduledOutages(1, 2.5, 5.0)
    trace = ag.simulate("pure", times, n_workers=3, until_time=until_time)
    assert find_missing_workers(trace) == expected


def test_long_list_is_abbreviated():
    assert format_workers(list(range(10))) == "workers 0, 1, 2, 3, 4, 5, 6, 7 and 2 more"


@pytest.mark.slow
@pytest.mark.parametrize("split", ["shared", "contiguous"])
def test_only_split_data_can_be_biased(split):
    problem = ag.problems.LeastSquares([[1.0], [2.0], [3.0]], [1, 0, 2], n_workers=3, split=split)
    with pytest.warns(AsgradWarning, match="ended without .*worker 2") as caught:
        ag.train(problem, "pure", 0.01, workers=ag.Virtual("fixed:1/1/100"), steps=9)
    assert ("biased" in str(caught[-1].message)) == (split != "shared")


@pytest.mark.slow
@pytest.mark.filterwarnings("always::asgrad.errors.AsgradWarning")
def test_command_reports_missing_worker(tmp_path):
    options = "--problem tridiagonal --on virtual --workers 3 --times fixed:scale=1/1/100 --steps 9"
    result = asgrad("train", *options.split(), "--out", str(tmp_path / "run"))
    assert result.returncode == 0, result.stderr
    assert "\nended without the data of worker 2\n" in result.stdout
    assert "warning: train: the run ended without worker 2" in result.stderr
