"""Emulated members of release cab5d88."""

import json
import pickle
import tomllib

import pyarrow.parquet as pq
import pytest

import asgrad as ag
from asgrad.training.workers.ray.deprecated import track_session


@pytest.fixture(scope="module")
def comparison():
    problem = ag.problems.Tridiagonal(5, n_workers=2)
    return ag.compare(
        problem, "linear", "pure", stepsizes=[0.001, 0.5], steps=30, seeds=1, target=0.5
    )


@pytest.mark.slow
def test_comparison_members(comparison):
    (line,), result = comparison.lines, comparison.results["", "pure", 0]
    reached = result.times[result.gradient_norm[:, 1] <= 0.5][0]
    with pytest.warns(DeprecationWarning, match="is deprecated; use ") as caught:
        values = comparison.target, comparison.smoothness, line.at_edge, line.time_to_target
    assert values == (0.5, ag.problems.Tridiagonal(5, n_workers=2).smoothness, True, reached)
    assert [warning.filename for warning in caught] == [__file__] * 4
    with pytest.warns(DeprecationWarning, match="times_to_target"):
        assert [cell.time_to_target for cell in comparison.cells] == [float("inf"), reached]


@pytest.mark.slow
def test_results_accept_keys_without_a_scenario(comparison):
    results = comparison.results
    with pytest.warns(DeprecationWarning, match=r"results\[scenario, method, seed\]"):
        lookups = results["pure", 0], results.get(("pure", 0)), ("pure", 0) in results
    assert lookups[0] is lookups[1] is results["", "pure", 0]
    assert lookups[2]
    assert list(results) == [("", "pure", 0)]
    with pytest.warns(DeprecationWarning, match="results"), pytest.raises(KeyError):
        results["sync", 0]


@pytest.mark.slow
@pytest.mark.slow
def test_save_with_config_and_old_column(comparison, tmp_path):
    with pytest.warns(DeprecationWarning, match=r"use save\(path\)"):
        folder = comparison.save(tmp_path / "run", {"steps": 30}, said={"note": "x"})
    assert tomllib.loads((folder / "config.toml").read_text("utf-8"))["steps"] == 30
    assert json.loads((folder / "run.json").read_text("utf-8"))["said"] == {"note": "x"}
    times = [cell.times_to_target[0] for cell in comparison.cells]
    assert pq.read_table(folder / "results.parquet")["time_to_target"].to_pylist() == times
    assert [cell.times_to_target[0] for cell in ag.Comparison.load(folder).cells] == times


@pytest.mark.parametrize(
    ("builtin", "base", "other"),
    [(ag.methods.Pure, ag.Method, ag.Times), (ag.times.Linear, ag.Times, ag.Method)],
)
def test_isinstance_of_builtins(builtin, base, other):
    class Unchecked(builtin):  # Python caches the answer for each class
        pass

    class Custom(base):
        pass

    with pytest.warns(DeprecationWarning, match=rf"use asgrad\.\w+\.Any{base.__name__} "):
        assert isinstance(Unchecked(), base)
    assert not isinstance(Unchecked(), (other, Custom))
    assert issubclass(Custom, base)


def test_typical_job_time(tmp_path):
    folder = ag.simulate("pure", "linear", n_workers=4, steps=30).save(tmp_path / "trace")
    with pytest.warns(DeprecationWarning, match="measured"):
        assert ag.times.FromRun(str(folder)).typical() == 2.5


@pytest.mark.filterwarnings("ignore:Ray.* is deprecated:DeprecationWarning")
def test_ray_members_reach_the_session_of_their_object():
    class Session:
        pids = (7, 8)

        def __init__(self):
            self.calls = []

        def leave(self, worker):
            self.calls.append(("leave", worker))

        def join(self, worker):
            self.calls.append(("join", worker))

    workers, idle, session = ag.Ray(), ag.Ray(), Session()
    track_session(workers, session)
    workers.leave(1)
    workers.join(1)
    assert session.calls == [("leave", 1), ("join", 1)]
    assert (workers.pids, idle.pids) == ([7, 8], [])
    assert pickle.dumps(vars(workers)) == pickle.dumps(vars(idle))
    with pytest.raises(ag.AsgradError, match="require a run in progress"):
        idle.leave(0)
