"""Times drawn from a recorded run."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.experiments import CompareConfig
from asgrad.times import measured_times


@pytest.fixture
def recorded(tmp_path):
    """A run of three workers that take 1, 2 or 3, and 10 seconds, some jobs cancelled."""

    class Own(ag.Times):
        """Fixed by worker and draw."""

        def seconds(self, worker, draw, start):
            """Worker 1 alternates."""
            return [1.0, 2.0 + draw % 2, 10.0][worker]

    trace = ag.simulate(ag.methods.Pure(), Own(), n_workers=3, steps=60)
    return trace, str(trace.save(tmp_path / "trace"))


def test_measured_times_are_those_of_delivered_jobs(recorded):
    """By worker, in the order of assignment."""
    times = measured_times(recorded[0])
    assert set(times[0]) == {1.0}
    assert times[1][:4].tolist() == [2.0, 3.0, 2.0, 3.0]
    assert set(times[2]) == {10.0}
    cancelled = ag.simulate(ag.methods.MSync(m=1), ag.times.Linear(), n_workers=2, steps=9)
    assert [took.size for took in measured_times(cancelled)] == [9, 0]


def test_every_job_takes_one_of_its_workers_times(recorded):
    """Worker 1's two times come up about equally often; the others' never change."""
    trace = ag.simulate(
        ag.methods.Shuffled(), ag.times.FromRun(recorded[1]), n_workers=3, steps=6000, seed=3
    )
    times = measured_times(trace)
    np.testing.assert_allclose(times[0], 1.0)
    np.testing.assert_allclose(times[2], 10.0)
    twos = np.isclose(times[1], 2.0)
    assert (twos | np.isclose(times[1], 3.0)).all()
    # 2.0 and 3.0 stand in the record about equally often: 4 standard deviations around a half.
    share = np.isclose(measured_times(recorded[0])[1], 2.0).mean()
    assert abs(twos.mean() - share) < 4 * np.sqrt(0.25 / twos.size)


@pytest.mark.parametrize(
    ("n_workers", "said"), [(2, "has 3 workers, 2 are wanted"), (3, "no trace at")]
)
def test_what_does_not_fit_is_refused(recorded, n_workers, said):
    """Another number of workers, or no run."""
    path = recorded[1] if n_workers == 2 else recorded[1] + "x"
    with pytest.raises(ag.AsgradError, match=said):
        ag.simulate(ag.methods.Pure(), ag.times.FromRun(path), n_workers=n_workers, steps=1)


def test_a_worker_that_delivered_nothing_is_named(tmp_path):
    """Its times are not known."""
    trace = ag.simulate(ag.methods.MSync(m=1), ag.times.Linear(), n_workers=2, steps=9)
    path = str(trace.save(tmp_path / "trace"))
    with pytest.raises(ag.AsgradError, match="worker 1 delivered nothing"):
        ag.simulate(ag.methods.Pure(), ag.times.FromRun(path), n_workers=2, steps=1)


def test_without_a_limit_the_slowest_measured_worker_does_60_jobs(recorded, tmp_path):
    """Worker 2 takes 10 s; in the table worker 1 takes 0.1, 0.2 or 0.6 s, 0.3 s in the mean."""
    table = tmp_path / "times.csv"
    table.write_text("worker,seconds\n0,0.01\n1,0.1\n1,0.2\n1,0.6\n")
    for times, wanted in ((f"from-run:{recorded[1]}", 600.0), (f"from-table:{table}", 18.0)):
        config = CompareConfig.read(None, {"workers": 3, "times": times})
        assert config.until_time == pytest.approx(wanted)
        said = CompareConfig.read(None, {"workers": 3, "times": times, "until_time": 7.0})
        assert said.until_time == 7.0
    assert CompareConfig.read(None, {}).until_time == 600.0


@pytest.mark.parametrize("run", ["", 5, None])
def test_what_is_no_path_is_refused(run):
    with pytest.raises(ag.AsgradError, match="say from which run, by its folder"):
        ag.simulate(ag.methods.Pure(), ag.times.FromRun(run), n_workers=2, steps=1)


def test_times_are_those_of_a_gradient():
    """A job of three local steps takes three times as long, simulated on measured times as well."""
    trace = ag.simulate("pure+local-steps:n=3", "fixed:scale=1/2", n_workers=2, steps=20)
    assert [set(took) for took in measured_times(trace)] == [{1.0}, {2.0}]


def test_the_way_of_models_and_gradients_is_part_of_a_measured_time(tmp_path):
    """Half a second there, 1 or 2 of computation, half a second back; a worker whose next job is
    there already is as fast as it computes."""
    trace = ag.simulate("pure", "fixed:scale=1/2+links:latency=0.5", n_workers=2, steps=20)
    assert [set(took) for took in measured_times(trace)] == [{2.0}, {3.0}]
    path = str(trace.save(tmp_path / "trace"))
    again = ag.simulate("pure", ag.times.FromRun(path), n_workers=2, steps=20)
    assert np.array_equal(again.step_times, trace.step_times)
    queued = ag.simulate("random", "fixed:scale=1+links:latency=0.5", n_workers=1, steps=20)
    assert set(measured_times(queued)[0]) == {2.0}


@pytest.mark.parametrize("method", ["d-psgd", "detag", "defacto", "ad-psgd"])
def test_waiting_for_neighbours_is_no_computing(method):
    trace = ag.simulate(method, "fixed:1/2/10", n_workers=3, steps=20)
    assert [set(took) for took in measured_times(trace)] == [{1.0}, {2.0}, {10.0}]


def test_a_run_that_called_jobs_off_knows_only_the_faster_ones(tmp_path):
    folder = ag.simulate("m-sync:m=2", "exponential:scale=1", n_workers=4, steps=50).save(
        tmp_path / "a"
    )
    with pytest.warns(AsgradWarning, match=r"called off 100 of 200 jobs.*asgrad profile"):
        ag.simulate("pure", folder, n_workers=4, steps=5)


def test_workers_keep_their_names(tmp_path):
    (tmp_path / "times.csv").write_text("worker,seconds\n1,1\n2,2\n3,3\n")
    folder = ag.simulate("pure", tmp_path / "times.csv", n_workers=3, steps=9).save(tmp_path / "a")
    assert ag.times.FromRun(str(folder)).names == ("1", "2", "3")
