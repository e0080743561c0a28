"""Tests of communication times in `compare`, `sweep` and `advise`."""

from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad.cli.advise_served import ServedSource
from asgrad.experiments.advice.candidates import local_candidates
from asgrad.experiments.comparison.planning.periodic_times import is_periodic
from asgrad.experiments.comparison.setup_recording import read_times
from asgrad.serving.server.run_folder import SERVED
from asgrad.times import parse_times

pytestmark = pytest.mark.slow

OPTIONS = {"steps": 4, "stepsizes": [0.1], "seeds": 2, "metric": "loss"}
MEASURED = "log.csv+uplink:from-rates:up.csv+downlink:from-table:log.csv,seconds=download"


@pytest.fixture(autouse=True)
def with_logs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("log.csv").write_text("worker,seconds,download\n0,1,2\n1,1,3\n")
    Path("up.csv").write_text("worker,until,rate\n0,1,20\n1,1,10\n")


class Steady(ag.Times):
    def __init__(self, pause):
        self.pause = pause

    def seconds(self, worker, draw, start):
        return self.pause


class Declared(ag.Estimator):
    def compute(self, job):
        job.send(job.gradient(job.x))

    def upload_size(self, dim, itemsize, worker):
        return (100, 10)[worker]


def problem(workers=2):
    return ag.problems.Tridiagonal(10, n_workers=workers)  # 80 bytes


def flatten(result):
    return " ".join(str(result).split())


def test_each_recipe_pays_for_its_own_messages(recwarn):
    methods = ["sync", "sync+top-k:k=1", ("sync", Declared())]
    result = ag.compare(problem(), MEASURED, methods, **OPTIONS)
    ends = result.to_frame().groupby("method")[["time", "upload_bytes"]].max() / 4
    expected = {"sync": [12, 160], "sync+top-k:k=1": [5.2, 24], "sync+Declared": [8, 110]}
    assert ends.round(9).T.to_dict("list") == expected
    assert "Time to upload a model: set by the bandwidths in up.csv." in flatten(result)
    assert "download a model: sampled from the column download of log.csv" in result.to_latex()
    assert not [item for item in recwarn if "From" in str(item.message)]


def test_comparison_resumes_unless_a_log_has_changed(error_line):
    def run(methods, **options):
        return ag.compare(problem(), MEASURED, methods, out="run", **OPTIONS, **options)

    run(["sync"])
    whole = ag.compare(problem(), MEASURED, ["sync", "pure"], **OPTIONS)
    assert run(["sync", "pure"], resume=True).to_frame().equals(whole.to_frame())
    Path("up.csv").write_text("worker,until,rate\n0,1,20\n1,1,5\n")
    assert "different trace" in error_line(lambda: run(["sync", "pure"], resume=True))


@pytest.mark.parametrize(
    ("times", "seconds"),
    [
        (MEASURED, [7, 12, 12]),
        ("fixed+uplink:1/2+downlink:2,share=1/2", [4, 7, 7]),
        ("fixed+links:latency=1/2,bandwidth=80/40+outages:uptime=1e9/2e9", [5, 9, 9]),
        ("stragglers:share=0,times=fixed:1/2", [1, 2, 2]),
    ],
)
def test_sweep_resizes_lists_and_logs(times, seconds, capsys):
    sweep = ag.sweep(problem, times, "sync", vary={"workers": [1, 2, 3]}, **OPTIONS)
    assert [point.comparison.to_frame().time.max() / 4 for point in sweep.points] == seconds
    assert "repeats the list if n > 2" in capsys.readouterr().err
    assert "Repeated" not in flatten(sweep) + sweep.to_latex()


@pytest.mark.parametrize(
    "times",
    ["log.csv+links:bandwidth=80", "fixed+uplink:log.csv", ("log.csv", ag.times.Uplink(Steady(1)))],
)
def test_record_tells_two_files_apart(times):
    records = []
    for seconds in (2, 30):
        Path("log.csv").write_text(f"worker,seconds\n0,1\n1,{seconds}\n")
        records.append(read_times(parse_times("test", times), 2))
    assert records[0] != records[1]


def test_record_has_the_arguments_of_a_link_class():
    times = parse_times("test", ("fixed", ag.times.Uplink(Steady(7))))
    assert read_times(times, 2)[1].values == {"pause": 7}


def test_long_fixed_upload_makes_random_jobs_periodic():
    assert is_periodic(parse_times("test", "exponential:0.1+uplink:50"), 2)
    assert not is_periodic(parse_times("test", "fixed+uplink:exponential:50"), 2)


@pytest.mark.filterwarnings("ignore:advise")  # the folder has only a trace
@pytest.mark.parametrize(
    ("conditions", "seconds"),
    [
        ("", 0.6),
        ("+per-gradient", 0.6),
        ("+links:latency=1", 2.1),
        ("+uplink:1", 1.35),
        ("+uplink:1+downlink:2", 3.1),
    ],
)
def test_advise_keeps_the_latency_that_no_link_replaces(conditions, seconds, monkeypatch):
    ag.simulate("rounds", "fixed:0.1+links:latency=0.25", n_workers=3, steps=6).save("served/trace")
    monkeypatch.setattr(type(SERVED), "is_at", lambda *_: True)
    times = ServedSource.find(f"from-run:served{conditions}").times
    assert ag.simulate("sync", times, n_workers=3, steps=1).step_times[0] == pytest.approx(seconds)


@pytest.mark.parametrize(("mean", "is_costly"), [(0.1, False), (5, True)])
def test_advise_tries_local_steps_on_slow_links(mean, is_costly):
    times = parse_times("test", f"fixed+uplink:exponential:{mean}")
    assert bool(local_candidates(times, problem(), np.full(2, 1 + mean), [0.1])) == is_costly
