"""Tests of `skip` and `ordered` of `from-run`, of `start` of `from-rates`, and their warnings."""

import warnings
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from asgrad.experiments.sweeps.worker_times import resize_times
from asgrad.times import FromRun, parse_times
from support.link_settings import train

pytestmark = pytest.mark.slow

UPLOADS = "fixed:0+uplink:size=1e-3,times=from-rates:up.csv"


class Seasons(ag.Times):
    """After a first job of 24 s, all workers are fast for 240 s and then slow for as long."""

    def seconds(self, worker, draw, start):
        return 24.0 if draw == 0 else (worker + 1.0) * (1 if start < 264 else 4)


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("up.csv").write_text("worker,until,rate\na,30,1\na,40,0.5\n")
    Path("flat.csv").write_text("worker,until,rate\na,30,100\na,40,100\n")
    trace = ag.simulate("pure", Seasons(), n_workers=2, until_time=504)
    trace.save("simulated")
    header = replace(trace.header, times="measured:threads", names=["a", "b"])
    ag.Trace.of(trace.tables, header).save("run")
    ag.Trace.of(trace.tables, replace(header, constants={"server_step": 1.0})).save("checked")


def list_first_jobs(times, n, seeds=400):
    times = resize_times(parse_times("test", times), n)
    runs = (ag.simulate("sync", times, n_workers=n, steps=1, seed=seed) for seed in range(seeds))
    return np.array([run.jobs.arrival_time[:n] for run in runs])


def test_skip_drops_first_jobs_and_keeps_the_last():
    assert FromRun("run", skip=1).measured()[0].tolist() == [1] * 240 + [4] * 60
    assert [own.tolist() for own in FromRun("run", skip=999).measured()] == [[4], [8]]


def test_skip_counts_jobs_of_timed_rounds():
    ag.simulate("rounds:seconds=4", "fixed", n_workers=1, steps=5).save("rounds")
    assert [FromRun("rounds", skip=n).measured()[0].size for n in (0, 1, 2, 9)] == [16, 16, 12, 4]


@pytest.mark.parametrize("seed", range(4))
def test_ordered_repeats_the_record_from_any_start(seed):
    times = FromRun("run", skip=1, ordered=True)
    for model, counts in [(times, [300, 150]), (times.in_order("ba"), [150, 300])]:
        jobs = ag.simulate("pure", model, n_workers=2, until_time=480.5, seed=seed).jobs
        assert np.bincount(jobs.worker[jobs.delivered]).tolist() == counts


def test_ordered_job_of_many_gradients_follows_the_record():
    times = "from-run:run,skip=1,ordered=true"
    trace = ag.simulate("sync+accumulation:n=150", times, n_workers=2, steps=2)
    assert_allclose(trace.step_times, [480, 960])


def test_worker_momentum_is_not_taken_for_compression():
    ag.simulate("pure", "fixed+links:latency=1", n_workers=2, steps=9).save("linked")
    with warnings.catch_warnings(record=True, action="always") as caught:
        ag.simulate("pure+private-momentum", "linked", n_workers=2, steps=2)
    assert not caught


def test_ordered_workers_share_slow_periods_but_copies_do_not():
    is_slow = list_first_jobs("from-run:run,skip=1,ordered=true", 3) > [2, 4, 2]
    assert_allclose(is_slow.mean(axis=0), 0.5, atol=0.1)
    assert_allclose(np.corrcoef(is_slow.T)[0], [1, 1, 0], atol=0.2)


def test_random_starts_are_uniform_independent_and_shared_by_directions():
    link = "size=1e-3,times=from-rates:up.csv,start=random"
    milliseconds = (1000 * list_first_jobs(f"fixed:0+uplink:{link}+downlink:{link}", 2)).round()
    assert set(milliseconds.ravel()) == {2, 4}
    assert_allclose((milliseconds == 4).mean(axis=0), 0.25, atol=0.08)
    assert abs(np.corrcoef(milliseconds.T)[0, 1]) < 0.2
    assert_allclose(list_first_jobs(f"{UPLOADS},start=first", 2, 9), 1e-3)


def test_resumed_training_matches_simulation():
    Path("up.csv").write_text("worker,until,rate\na,3,1\na,4,9\nb,2,5\nb,7,1\n")
    times = "from-run:run,skip=1,ordered=true+server:step=0.3+outages:uptime=30,downtime=2"
    times += "+downlink:size=2,times=from-rates:up.csv,start=random"
    train("m-sync:m=1", times, steps=9, checkpoints=ag.Checkpoints("saved"))
    run = train("m-sync:m=1", times, steps=40, checkpoints=ag.Checkpoints("saved"), resume=True)
    assert run.trace.equals(ag.simulate("m-sync:m=1", times, n_workers=2, steps=40))


@pytest.mark.parametrize(
    ("times", "text"),
    [
        ("from-run:run,skip=-1", "skip must be"),
        ("from-run:run,ordered=yes", "ordered must be"),
        (f"{UPLOADS},start=3", "first or random"),
        ("fixed+uplink:from-rates:mbit.csv", "bytes per second"),
        ("fixed+uplink:up.csv", "bytes per second, use from-rates"),
        ("fixed+uplink:from-run:run", "Use a run of asgrad serve"),
    ],
)
def test_errors(times, text):
    Path("mbit.csv").write_text("worker,until,rate (Mbit/s)\na,1,20\n")
    with pytest.raises(ag.AsgradError, match=text):
        ag.simulate("sync", times, n_workers=1, steps=1)


@pytest.mark.parametrize(
    ("times", "method", "n", "seconds", "text"),
    [
        ("fixed+uplink:size=1,times=from-rates:up.csv", "sync", 1, 50, "All seeds"),
        ("fixed+uplink:size=1,times=from-rates:up.csv", "sync", 2, 400, "Copies"),
        ("fixed+uplink:size=1,times=from-rates:up.csv", "sync", 1, 400, ""),
        ("fixed+uplink:size=1,times=from-rates:up.csv,start=first", "sync", 2, 50, ""),
        ("fixed+uplink:size=1,times=from-rates:up.csv,start=random", "sync", 2, 50, ""),
        ("fixed+uplink:from-rates:flat.csv", "sync", 2, 50, ""),
    ],
)
def test_comparison_rejects_only_biased_logs(times, method, n, seconds, text, no_warnings):
    problem = ag.problems.Tridiagonal(4, n_workers=n)
    times = resize_times(parse_times("test", times), n)
    with pytest.raises(ag.AsgradError, match=f"{text}.*start=") if text else nullcontext():
        ag.compare(problem, times, [method], until_time=seconds, stepsizes=[0.1], seeds=1)


@pytest.mark.parametrize(
    ("times", "method", "explicit"),
    [
        ("run", "m-sync:m=1", "run+server"),
        ("run", "rennala:batch=2,stop_stale=true", "run+server"),
        ("checked", "pure", "checked+server:step=1"),
        ("checked+server:step=3", "pure", "checked+server:step=3"),
        ("checked", "d-psgd", "checked"),
        ("run", "pure", "run"),
        ("simulated", "m-sync:m=1", "simulated"),
    ],
)
def test_times_of_real_workers_imply_a_server(times, method, explicit, no_warnings):
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    result = ag.compare(problem, times, [method], until_time=90, stepsizes=[0.1], seeds=1)
    (line,) = result.lines
    trace = result.trace("", line.method, 0)
    expected = ag.simulate(trace.header.recipe, explicit, n_workers=2, until_time=90)
    assert trace.step_times.tolist() == expected.step_times.tolist()
    assert ("implies" in str(result)) == (times != explicit)
    assert "skip" not in str(result)
