"""Tests of worker times resampled from a recorded run."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.cli.default_budget import choose_budget
from asgrad.times import measured_times


@pytest.fixture
def recorded(tmp_path):
    """A run of three workers whose jobs take 1, 2 or 3, and 10 seconds."""

    class Own(ag.Times):
        """Fixed by worker and draw."""

        def seconds(self, worker, draw, start):
            """Worker 1 alternates."""
            return [1.0, 2.0 + draw % 2, 10.0][worker]

    trace = ag.simulate(ag.methods.Pure(), Own(), n_workers=3, steps=60)
    return trace, str(trace.save(tmp_path / "trace"))


def test_measured_times_cover_delivered_jobs(recorded):
    times = measured_times(recorded[0])
    assert set(times[0]) == {1.0}
    assert times[1][:4].tolist() == [2.0, 3.0, 2.0, 3.0]
    assert set(times[2]) == {10.0}
    cancelled = ag.simulate(ag.methods.MSync(m=1), ag.times.Linear(), n_workers=2, steps=9)
    assert [durations.size for durations in measured_times(cancelled)] == [9, 0]


def test_durations_are_resampled_per_worker(recorded):
    trace = ag.simulate(
        ag.methods.Shuffled(), ag.times.FromRun(recorded[1]), n_workers=3, steps=6000, seed=3
    )
    times = measured_times(trace)
    np.testing.assert_allclose(times[0], 1.0)
    np.testing.assert_allclose(times[2], 10.0)
    twos = np.isclose(times[1], 2.0)
    assert (twos | np.isclose(times[1], 3.0)).all()
    # The fraction of 2.0 must match that in the record within 4 standard deviations.
    share = np.isclose(measured_times(recorded[0])[1], 2.0).mean()
    assert abs(twos.mean() - share) < 4 * np.sqrt(0.25 / twos.size)


@pytest.mark.parametrize(
    ("n_workers", "message"), [(2, "has 3 workers, but the run has 2"), (3, "no trace at")]
)
def test_wrong_worker_count_or_path_is_rejected(recorded, n_workers, message):
    path = recorded[1] if n_workers == 2 else recorded[1] + "x"
    with pytest.raises(ag.AsgradError, match=message):
        ag.simulate(ag.methods.Pure(), ag.times.FromRun(path), n_workers=n_workers, steps=1)


def test_worker_without_deliveries_is_rejected(tmp_path):
    trace = ag.simulate(ag.methods.MSync(m=1), ag.times.Linear(), n_workers=2, steps=9)
    path = str(trace.save(tmp_path / "trace"))
    with pytest.raises(ag.AsgradError, match="worker 1 delivered no job"):
        ag.simulate(ag.methods.Pure(), ag.times.FromRun(path), n_workers=2, steps=1)


def test_default_horizon_is_60_jobs_of_slowest_worker(recorded, tmp_path):
    """The slowest worker takes 10 s in the run, and 0.3 s on average in the table."""
    table = tmp_path / "times.csv"
    table.write_text("worker,seconds\n0,0.01\n1,0.1\n1,0.2\n1,0.6\n")
    for times, n, expected in ((f"from-run:{recorded[1]}", 3, 600), (f"from-table:{table}", 2, 18)):
        problem = ag.problems.Tridiagonal(4, n_workers=n)
        assert choose_budget("compare", problem, times, ["pure"]) == pytest.approx(expected)


@pytest.mark.parametrize("run", ["", 5, None])
def test_invalid_run_path_is_rejected(run):
    with pytest.raises(ag.AsgradError, match="run must name a folder"):
        ag.simulate(ag.methods.Pure(), ag.times.FromRun(run), n_workers=2, steps=1)


def test_times_are_per_gradient():
    trace = ag.simulate("pure+local-steps:n=3", "fixed:scale=1/2", n_workers=2, steps=20)
    assert [set(durations) for durations in measured_times(trace)] == [{1.0}, {2.0}]


def test_measured_times_include_communication(tmp_path):
    """A latency of 0.5 s each way is added to 1 or 2 s of computation."""
    trace = ag.simulate("pure", "fixed:scale=1/2+links:latency=0.5", n_workers=2, steps=20)
    assert [set(durations) for durations in measured_times(trace)] == [{2.0}, {3.0}]
    path = str(trace.save(tmp_path / "trace"))
    again = ag.simulate("pure", ag.times.FromRun(path), n_workers=2, steps=20)
    assert np.array_equal(again.step_times, trace.step_times)
    queued = ag.simulate("random", "fixed:scale=1+links:latency=0.5", n_workers=1, steps=20)
    assert set(measured_times(queued)[0]) == {2.0}


@pytest.mark.parametrize("method", ["d-psgd", "detag", "defacto", "ad-psgd"])
def test_waiting_for_neighbors_is_excluded(method):
    trace = ag.simulate(method, "fixed:1/2/10", n_workers=3, steps=20)
    assert [set(durations) for durations in measured_times(trace)] == [{1.0}, {2.0}, {10.0}]


@pytest.mark.parametrize(
    ("method", "times"),
    [
        ("m-sync:m=2", "exponential:1"),
        ("rennala:batch=4,stop_stale=true", "exponential:1"),
        # Only the straggler loses jobs, which are far below 1% of all.
        ("ringmaster:max_delay=300,stop_stale=true", "exponential:0.01/0.01/0.01/1"),
    ],
)
def test_run_that_canceled_its_slow_jobs_is_rejected(method, times, tmp_path):
    folder = ag.simulate(method, times, n_workers=4, steps=6000).save(tmp_path / "a")
    problem = ag.problems.Tridiagonal(4, n_workers=4)
    calls = (
        lambda: ag.simulate("pure", folder, n_workers=4, steps=5),
        lambda: ag.compare(problem, folder, ["pure"], steps=5),
        lambda: ag.train(problem, "pure", 0.1, workers=ag.Virtual(str(folder)), steps=5),
        lambda: ag.advise(folder),
    )
    for call in calls:
        with pytest.raises(ag.AsgradError, match=r"canceled \d+ of \d+ jobs of .*asgrad profile"):
            call()


def test_worker_names_are_preserved(tmp_path):
    (tmp_path / "times.csv").write_text("worker,seconds\n1,1\n2,2\n3,3\n")
    folder = ag.simulate("pure", tmp_path / "times.csv", n_workers=3, steps=9).save(tmp_path / "a")
    assert ag.times.FromRun(str(folder)).names == ("1", "2", "3")


def test_unfinished_run_suggests_resuming(tmp_path, error_line):
    (tmp_path / "checkpoints").mkdir()
    times = ag.times.FromRun(str(tmp_path))
    text = error_line(lambda: ag.simulate("pure", times, n_workers=2, steps=1))
    assert "is unfinished" in text
    assert "--resume" in text
