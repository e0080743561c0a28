"""Tests that measured times pay for messages once per job, and for canceled jobs in full."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad.cli.default_budget import choose_budget
from asgrad.experiments.sweeps.worker_times import resize_times
from asgrad.times import parse_times

LOCAL = "sync+local-steps:n=10,stepsize=0.1"
LINKED = "fixed:1/2+links:latency=4"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def record(recipe="pure", times=LINKED):
    return str(ag.simulate(recipe, times, n_workers=2, steps=9).save("run"))


def time_steps(recipe, times, n_workers=2, steps=2):
    return ag.simulate(recipe, times, n_workers=n_workers, steps=steps).step_times.tolist()


def train(recipe, times, **options):
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    return ag.train(problem, recipe, 0.1, workers=ag.Virtual(times), **options).trace


@pytest.mark.parametrize(
    ("recorded", "recipe", "conditions", "seconds"),
    [
        ("pure", LOCAL, "", 4 + 20 + 4),
        ("pure", LOCAL, ",ordered=true", 4 + 20 + 4),
        ("pure", "sync+accumulation:n=3", "+per-gradient", 4 + 6 + 4),
        ("pure", LOCAL, "+uplink:2", 4 + 20 + 2),
        ("pure", "sync", "+links:latency=1", 1 + 2 + 1),
        (LOCAL, "sync", "", 4 + 2 + 4),
        ("rounds:seconds=20", "sync", "", 4 + 2 + 4),
        ("rounds:seconds=20", "sync", "+links:latency=1", 1 + 2 + 1),
    ],
)
def test_job_pays_for_its_messages_once(recorded, recipe, conditions, seconds):
    times = f"from-run:{record(recorded)}{conditions}"
    assert time_steps(recipe, times) == pytest.approx([seconds, 2 * seconds])
    assert train(recipe, times, steps=2).step_times == pytest.approx([seconds, 2 * seconds])


@pytest.mark.parametrize("method", ["rounds:seconds=20", "local-sgd:n=6"])
def test_method_that_sets_the_work_is_timed_as_on_the_links(method):
    assert time_steps(method, record(), steps=9) == time_steps(method, LINKED, steps=9)


def test_decentralized_local_steps_pay_for_one_round_trip():
    expected = time_steps("local-gossip", "fixed:1/2+links:latency=8", steps=40)
    assert time_steps("local-gossip", record(), steps=40) == expected


@pytest.mark.parametrize(("work", "seconds"), [(1, [9, 18]), (5, [13, 18])])
def test_own_method_gets_links_only_for_local_steps(work, seconds):
    """Like a worker on Ray, one with single gradients does not send while it computes."""

    class Queued(ag.Method):
        def start(self, server):
            server.assign(0, work=work)
            server.assign(0, work=work)

        def arrive(self, server, worker, read_step):
            server.apply()
            server.take_step()
            server.assign(0, work=work)

    assert time_steps(Queued(), record()) == seconds


def test_sweep_and_default_budget_pay_for_messages_once():
    run = record()
    assert time_steps(LOCAL, resize_times(parse_times("test", run), 5), 5) == [28, 56]
    budget = choose_budget("compare", ag.problems.Tridiagonal(4, n_workers=2), run, [LOCAL])
    assert budget == 1700  # 60 jobs of 28 s, rounded


def test_messages_follow_the_names_of_the_workers():
    trace = ag.simulate("pure", "fixed:1/2+links:latency=4/0.5", n_workers=2, steps=9)
    ag.Trace.of(trace.tables, replace(trace.header, names=["a", "b"])).save("run")
    times = ag.times.FromRun("run")
    for model, expected in (times, [18, 21]), (times.in_order("ba"), [21, 18]):
        jobs = ag.simulate(LOCAL, model, n_workers=2, steps=1).jobs
        assert jobs.arrival_time[:2].tolist() == expected


def test_times_on_ray_exclude_the_wait_for_the_server():
    """A job on Ray starts when it is sent, here 3 s after its assignment."""
    trace = ag.simulate("sync", "fixed:1+downlink:3+uplink:4", n_workers=2, steps=9)
    ag.Trace.of(trace.tables, replace(trace.header, times="measured:ray")).save("run")
    assert time_steps("sync", "run") == [5, 10]
    assert time_steps(LOCAL, "run") == [14, 28]
    assert time_steps("sync", "run+uplink:0") == [3, 6]


@pytest.mark.parametrize(
    ("condition", "starts"), [("", [0, 2.5]), ("+server:interrupts=true", [0, 1, 2, 3])]
)
def test_workers_of_a_table_finish_canceled_jobs(condition, starts):
    Path("times.csv").write_text("worker,seconds\n0,1\n1,2.5\n")
    times, problem = f"times.csv{condition}", ag.problems.Tridiagonal(4, n_workers=2)
    compared = ag.compare(problem, times, ["m-sync:m=1"], stepsizes=[0.1], steps=4, seeds=1)
    simulated = ag.simulate("m-sync:m=1", times, n_workers=2, steps=4)
    for trace in (simulated, train("m-sync:m=1", times, steps=4), *compared.traces.values()):
        begun = trace.jobs.start_time[trace.jobs.worker == 1]
        assert begun[begun < 4].tolist() == starts


@pytest.mark.parametrize("recipe", [LOCAL, "m-sync:m=1+local-steps:n=2,stepsize=0.1"])
def test_resumed_run_keeps_its_implied_conditions(recipe):
    times = record(times="exponential:1+uplink:exponential:1")
    train(recipe, times, steps=5, checkpoints=ag.Checkpoints("saved"))
    trace = train(recipe, times, steps=20, checkpoints=ag.Checkpoints("saved"), resume=True)
    assert trace.equals(ag.simulate(recipe, times, n_workers=2, steps=20))


def test_run_that_began_without_implied_conditions_resumes_without(monkeypatch):
    times = record()
    with monkeypatch.context() as patch:
        patch.setattr(
            "asgrad.training.server.runtime.complete_times", lambda times, *_, **__: times
        )
        train(LOCAL, times, steps=1, checkpoints=ag.Checkpoints("saved"))
    trace = train(LOCAL, times, steps=3, checkpoints=ag.Checkpoints("saved"), resume=True)
    assert np.diff(trace.step_times).tolist() == [100, 100]


def test_run_on_ray_without_computing_times_warns_of_local_steps():
    trace = ag.simulate("pure", "fixed", n_workers=2, steps=9)
    ag.Trace.of(trace.tables, replace(trace.header, times="measured:ray")).save("run")
    assert time_steps("sync", "run") == [1, 2]
    with pytest.warns(ag.errors.AsgradWarning, match="Measure again with asgrad profile"):
        time_steps(LOCAL, "run")


@pytest.mark.parametrize(
    ("options", "conditions"),
    [
        ({}, "+server"),
        ({"times": "fixed+server:interrupts=true"}, "+server:interrupts=true"),
        ({"graph": "ring"}, ""),
    ],
)
def test_advice_is_for_workers_that_finish_canceled_jobs(options, conditions, monkeypatch):
    def list_candidates(request):
        raise LookupError(request.times.label)

    monkeypatch.setattr("asgrad.experiments.advice.advice.list_candidates", list_candidates)
    with pytest.raises(LookupError) as caught:
        ag.advise(**{"times": "fixed", "n_workers": 4} | options)
    assert caught.value.args == (parse_times("test", f"fixed{conditions}").label,)
