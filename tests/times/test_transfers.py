"""Tests of `uplink`, `downlink` and `from-rates` in simulations and in virtual training."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad._display.file_names import hide_folders
from asgrad._runs.config_paths import make_absolute, make_relative, resolve_times
from asgrad.times import Downlink, Uplink, known_workers, parse_times
from support.link_settings import (
    DIM,
    UnequalUploads,
    draw_setting,
    train,
)

pytestmark = pytest.mark.slow

RATES = "worker,until,rate\na,2,100\na,5,0\na,6,400\nb,1,50\n"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Drifting(ag.Times):
    """Each time depends on the worker's previous one."""

    def __init__(self, step=0.1):
        self.step, self.known, self.latest = step, {}, {}

    def seconds(self, worker, draw, start, rng):
        if (worker, draw) not in self.known:
            self.latest[worker] = self.latest.get(worker, 0) + self.step * rng.random()
            self.known[worker, draw] = self.latest[worker]
        return self.known[worker, draw]


def list_uploads(times, recipe="sync", n=2, steps=1):
    jobs = ag.simulate(recipe, times, n_workers=n, steps=steps).jobs
    return (jobs.arrival_time - jobs.finish_time)[jobs.delivered]


@pytest.mark.parametrize("seed", range(80))
def test_random_settings_match_an_independent_event_simulation(seed):
    recipe, times, n, predict = draw_setting(seed)
    jobs = ag.simulate(recipe, times, n_workers=n, until_time=80, seed=seed).jobs
    expected, done = predict(jobs), jobs.delivered
    actual = np.array([jobs.start_time, jobs.finish_time, jobs.arrival_time])
    assert done.sum() >= 3
    assert_allclose(actual[:, done], expected[:, done], rtol=1e-10)
    assert not (expected[2] < np.fmin(jobs.arrival_time, 80) - 1e-8).any()


@pytest.mark.parametrize("seed", range(12))
def test_resumed_training_matches_simulation(seed):
    recipe, times, n, _ = draw_setting(seed)
    options = {"seed": seed, "checkpoints": ag.Checkpoints("saved")}
    train(recipe, times, n, jobs=11, **options)
    run = train(recipe, times, n, jobs=30, resume=True, **options)
    assert run.trace.equals(ag.simulate(recipe, times, n_workers=n, jobs=30, seed=seed))


def test_directions_and_seeds_have_independent_draws():
    times = "exponential:2+uplink:exponential:2+downlink:exponential:2"
    series = []
    for seed in (0, 1):
        jobs = ag.simulate("pure", times, n_workers=1, steps=4000, seed=seed).jobs
        stamps = jobs.assign_time, jobs.start_time, jobs.finish_time, jobs.arrival_time
        series += list(np.diff(stamps, axis=0)[:, :4000])
    assert_allclose(np.corrcoef(series), np.eye(6), atol=4 / 4000**0.5)
    assert_allclose(np.mean(series, axis=1), 2, rtol=4 / 4000**0.5)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("0.5", [0.5, 0.5]),
        ("1e-1", [0.1, 0.1]),
        ("1,3", [1, 3]),
        ("2,share=0.5/0", [1, 0]),
        ("up.csv", [3, 4]),
        ("Tides", 0.15 * np.sin(1 / 7) + np.array([0.2, 0.3])),
        ("share=2,times=stragglers:share=0.5,times=fixed:3", [6, 30]),
        ("size=300,times=from-rates:rates.csv", [4.5, 6]),
        ("from-rates:rates.csv,size=100", [1, 2]),
        ("from-rates:rates.csv,size=1300", [13, 26]),
    ],
)
def test_spellings_and_their_labels(spec, expected, recwarn):
    Path("up.csv").write_text("worker,seconds\n0,3\n1,4\n")
    Path("rates.csv").write_text(RATES)
    times = f"fixed+uplink:{spec}"
    for text in (times, parse_times("test", times).label, resolve_times(times, Path())):
        assert_allclose(list_uploads(text), expected)
    assert not recwarn


def test_compressed_message_takes_its_share(error_line):
    assert_allclose(list_uploads("fixed+uplink:10", "sync+top-k:share=0.1"), 1.5)
    assert "size=1e7" in error_line(lambda: list_uploads("fixed+uplink:10", "sync+top-k:k=5"))
    run = train("sync+top-k:k=5", "fixed+uplink:10,size=1e7", steps=1, dtype="float32")
    assert_allclose(run.trace.step_times, 1 + 10 * (5 * 8) / (DIM * 4))


def test_rounding_does_not_push_a_message_into_a_gap():
    Path("rates.csv").write_text("worker,until,rate\n0,0.3,1\n0,50,0\n")
    assert_allclose(list_uploads("fixed:0.1+uplink:from-rates:rates.csv,size=0.2", n=1), 0.2)


@pytest.mark.parametrize("link", ["uplink", "downlink"])
def test_message_may_never_arrive(link, error_line):
    times = f"fixed+{link}:1/inf"
    trace = ag.simulate("pure", times, n_workers=2, steps=3)
    assert trace.step_times.tolist() == [2, 4, 6]
    assert train("pure", times, steps=3).trace.equals(trace)
    assert "will ever finish" in error_line(lambda: list_uploads(times))
    assert "will ever finish" in error_line(lambda: train("sync", times, steps=1))


def test_negative_time_is_rejected(error_line):
    times = "fixed", Uplink(Drifting(-1))
    assert "a message must be >= 0" in error_line(lambda: list_uploads(times))
    assert "a message must be >= 0" in error_line(lambda: train("sync", times, steps=1))


@pytest.mark.parametrize(
    ("recipe", "times", "words"),
    [
        ("d-psgd", "fixed+downlink:from-rates:rates.csv", "need a method with a server"),
        ("locked", "fixed+memory:0.1+uplink:1", "threads have no links"),
        ("sync", "from-rates:rates.csv", "times only messages"),
        ("sync", "fixed+uplink:from-rates:rates.csv", "use uplink:size=1e7,times=from-rates:"),
        ("sync", "fixed+uplink:from-rates:none.csv,size=1", "none.csv"),
        ("sync", "fixed+uplink:latency=1", "parameter of uplink"),
    ],
)
def test_misuse_is_rejected(recipe, times, words, error_line):
    Path("rates.csv").write_text(RATES)
    assert words in error_line(lambda: list_uploads(times, recipe))


@pytest.mark.parametrize(
    ("rows", "words"),
    [
        ("0,1,5\n0,2,-5", "line 3: rate must"),
        ("0,1,5\n0,2,", "line 3: rate must"),
        ("0,1,5\n0,2,5 Mbps", "line 3: rate must"),
        ("0,2,5\n0,1,5", "sorted by until, got 1 after 2"),
        ("0,1,0\n0,2,0", "rate > 0"),
        ("0,0,5", "rate > 0"),
        ("0,1700000000,5", "since the start of the run"),
        ("id,ms,kbit/s\n0,1,5\n0,2,5", "line 2"),
        ("", "no rows"),
    ],
)
def test_invalid_log_is_rejected(rows, words, error_line):
    Path("rates.csv").write_text(f"worker,until,rate\n{rows}\n")
    assert words in error_line(
        lambda: list_uploads("fixed+uplink:from-rates:rates.csv,size=1", n=1)
    )


def test_log_from_a_spreadsheet():
    rows = ["Uplink test;;", "Rate;Worker;Until", "0,5;a;2", "Rate;Worker;Until", "4;a;00:01:00"]
    Path("rates.csv").write_text("\n".join([*rows, "", "Source: a router's log"]), "utf-16")
    assert_allclose(list_uploads("fixed+uplink:from-rates:rates.csv,size=8.5", n=1), 3)


def test_tables_are_paired_by_name(error_line):
    Path("times.csv").write_text("worker,seconds\nant,1\nbee,1\n")
    Path("up.csv").write_text("worker,seconds\nant,3\nBee,4\n")
    assert list_uploads("times.csv+uplink:up.csv").tolist() == [3, 4]
    assert known_workers(parse_times("test", "fixed+uplink:up.csv")) == 2
    Path("up.csv").write_text("worker,seconds\nant,3\ncat,4\n")
    assert "Rename" in error_line(lambda: list_uploads("times.csv+uplink:up.csv"))


def test_resuming_restores_the_state_of_a_link(error_line):
    def run(step=0.1, **options):
        times = "linear", Uplink(Drifting(step)), Downlink(Drifting())
        return train("random", times, 3, **options)

    saved = ag.Checkpoints("saved")
    run(jobs=25, checkpoints=saved)
    assert "resumed" in error_line(lambda: run(0.2, jobs=60, checkpoints=saved, resume=True))
    assert run(jobs=60, checkpoints=saved, resume=True).trace.equals(run(jobs=60).trace)


def test_resuming_notices_a_changed_log(error_line):
    times, options = "fixed+uplink:from-rates:rates.csv", {"checkpoints": ag.Checkpoints("saved")}
    Path("rates.csv").write_text(RATES + "b,900,50\nb,901,1\n")
    train("pure", times, steps=2, **options)
    Path("rates.csv").write_text(RATES + "b,900,50\nb,901,2\n")
    text = error_line(lambda: train("pure", times, steps=4, resume=True, **options))
    assert "same uplink and downlink" in text


@pytest.mark.parametrize("model", ["logs/up.csv", "from-rates:logs/up.csv,size=5"])
def test_paths_of_links_move_with_a_run_and_are_hidden(model, tmp_path):
    Path("first/logs").mkdir(parents=True)
    Path("first/logs/up.csv").touch()
    spec = f"fixed+downlink:1/2+uplink:{model}"
    times = resolve_times(spec, tmp_path / "first")
    assert hide_folders(spec) == spec.replace("logs/", "")
    stored = make_relative({"times": times}, str(tmp_path / "first/run"))
    Path("first").rename("second")
    moved = parse_times("test", make_absolute(stored, tmp_path / "second/run")["times"])
    assert Path(moved.components[-1].path) == tmp_path / "second/logs/up.csv"


def test_declared_upload_sizes_set_times_and_bytes(recwarn):
    recipe = "sync", UnequalUploads()
    run = train(recipe, "fixed+links:server_bandwidth=80,download=0", 3, steps=2)
    assert run.trace.step_times.tolist() == [17, 34]  # 1 + (800 + 160 + 320) / 80
    assert run.upload_bytes[-1] == 2560
    replayed = ag.replay(run.trace, ag.problems.Tridiagonal(DIM, n_workers=3), 0.01)
    assert_array_equal(replayed.upload_bytes, 1280 * replayed.steps)
    assert not recwarn


class DenseUploads(ag.Estimator):
    def compute(self, job):
        job.send(job.gradient(job.x))


def test_estimator_may_have_a_required_field_upload_size(recwarn):
    @dataclass(frozen=True)
    class WithField(DenseUploads):
        upload_size: int
        k: int

    assert_allclose(list_uploads("fixed+uplink:2", ("sync", WithField(3, 4))), 2)
    assert not recwarn


@pytest.mark.parametrize(
    "helper",
    [
        lambda self, dim: 3,
        lambda self, k, bits=32, header=0: 3,
        lambda self, *arrays: 3,
        lambda self, dim, itemsize, worker: -1,
        lambda self, dim, itemsize, worker: np.nan,
        lambda self, dim, itemsize, worker: "8 kB",
    ],
)
def test_invalid_upload_size_is_an_error(helper):
    class WithHelper(DenseUploads):
        upload_size = helper

    with pytest.raises(ag.AsgradError, match=r"WithHelper: .*upload_size"):
        list_uploads("fixed+uplink:2", ("sync", WithHelper()))


def test_stored_runs_keep_their_upload_sizes(monkeypatch):
    problem = ag.problems.Tridiagonal(DIM, n_workers=2)
    recipe, times = ("sync", DenseUploads()), "fixed+links:bandwidth=80,download=0"
    options = {"steps": 4, "stepsizes": [0.01], "metric": "loss", "out": "comparison"}
    saving = {"checkpoints": ag.Checkpoints("run")}

    size = 80
    monkeypatch.setattr(DenseUploads, "upload_size", lambda _, dim, itemsize, worker: size, False)
    train(recipe, times, 2, steps=2, **saving).trace.save("trace")
    ag.compare(problem, times, [recipe], seeds=1, **options)
    run = train(recipe, times, 2, steps=4, resume=True, **saving)
    frame = ag.compare(problem, times, [recipe], seeds=2, resume=True, **options).to_frame()
    assert {run.trace.step_times[-1], *frame.groupby("seed").time.max()} == {4 + size / 20}
    assert {run.upload_bytes[-1], *frame.groupby("seed").upload_bytes.max()} == {8 * size}
    replayed = ag.replay(ag.Trace.load("trace", recipe=recipe), problem, 0.01)
    assert replayed.upload_bytes[-1] == 4 * size
