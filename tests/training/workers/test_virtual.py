"""Training in virtual time equals `simulate` followed by `replay`, bit for bit."""

from __future__ import annotations

import shutil
import signal

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.kernels import compiled
from asgrad.methods import decisions
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.training import StopReason
from asgrad.training.checkpoint import list_checkpoints
from asgrad.training.server.runtime import ServerRuntime
from support.server_methods import SERVER_METHODS

pytestmark = pytest.mark.slow

METHODS = [cls() for cls in SERVER_METHODS.values()] + [
    ag.methods.Pure(wait=2),
    ag.methods.Shuffled(once=True, wait=2),
    ag.methods.Ringmaster(max_delay=2, stop_stale=True),
    ag.methods.Rennala(batch=5, stop_stale=True),
]
TIMES = [
    ag.times.Fixed(scale=[0.1, 0.2, 0.3, 0.7]),  # ties up to rounding: 0.1 + 0.2 > 0.3
    ag.times.Fixed(scale=[0.3, 0.3, 0.3, 0.1]),
    ag.times.Normal(),
    ag.times.Exponential(),
    ag.times.Poisson(scale=0.7),  # integer seconds, often 0
    ag.times.Stragglers(),
]
N = 4


def quadratic() -> ag.Problem:
    """A small problem."""
    return ag.problems.Quadratic(
        np.linspace(0.1, 1.0, 5), n_workers=N, heterogeneity=1.0, noise=0.1
    )


def check(method, times, *, seed=3, **limits):
    """Train in virtual time, compare with `simulate` and `replay`, and return the run."""
    run = ag.train(
        quadratic(), method, 0.05, workers=ag.Virtual(times), seed=seed, evaluate_every=None,
        **limits,
    )  # fmt: skip
    trace = ag.simulate(method, times, n_workers=N, seed=seed, **limits)
    assert run.trace.header == trace.header
    assert run.trace.equals(trace)
    again = ag.replay(trace, quadratic(), 0.05, evaluations=0)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    return run


@pytest.mark.parametrize("times", TIMES, ids=lambda times: times.label)
@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.label)
def test_run_matches_simulate_and_replay(method, times):
    """For each kind of limit, including one reached within a tie or immediately."""
    assert check(method, times, steps=30).status == StopReason.STEPS
    assert check(method, times, jobs=45, seed=4).status == StopReason.JOBS
    assert check(method, times, until_time=4.2).status == StopReason.TIME  # 6 · 0.7
    check(method, times, steps=0)
    check(method, times, jobs=0)


@pytest.mark.parametrize("links", ["", "+links:latency=0.2"])
@pytest.mark.parametrize("cap", [1, 2, 3])
def test_outages_with_limited_concurrency_match(cap, links):
    """Includes periods with no worker online, during which jobs are deferred."""
    times = f"exponential:scale=1+outages:uptime=3,downtime=3{links}"
    assert check(f"buffered:size=2,concurrency={cap}", times, steps=60).trace.summary.n_lost > 10


def test_empty_steps_warn_as_in_simulate():
    """Jobs take 1 s and are abandoned after 0.5 s."""
    with pytest.warns(AsgradWarning, match="no gradient arrived in 3 steps") as warnings:
        check("mindflayer:allotted=0.5", "fixed", steps=3)
    assert len(warnings) == 2


def test_initial_norm_overflow_is_divergence():
    """Every entry of the gradient is finite."""
    problem = ag.problems.Tridiagonal(4, n_workers=2, x0=np.full(4, 1e200))
    run = ag.train(problem, "pure", 0.1, workers=ag.Virtual("fixed"), steps=5)
    assert [run.status] == ag.replay(run.trace, problem, 0.1).status == ["diverged"]


def test_rounding_correction_matches_simulate():
    """It decides ties after a few thousand jobs."""
    check(ag.methods.Pure(), TIMES[0], jobs=6000)


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.label)
def test_zero_duration_worker_matches_simulate(method):
    check(method, ag.times.Fixed(scale=[0.3, 0.0, 0.3, 0.1]), jobs=45)


@compiled(RULE)
def _restart_once(state, worker, read_step, step, out):
    """Asynchronous SGD that restarts worker 1 at the first step."""
    decisions.apply(out, 1.0)
    decisions.take_step(out)
    if step == 0:
        decisions.restart(out, 1)
    decisions.assign(out, worker)


@compiled(RULE)
def _assign_next(state, worker, read_step, step, out):
    """Asynchronous SGD that assigns state[1] workers ahead, except after worker state[0]."""
    decisions.apply(out, 1.0)
    decisions.take_step(out)
    if worker != state[0]:
        decisions.assign(out, (worker + state[1]) % N)


class TakesTurns(CompiledMethod):
    """A method whose jobs go to the worker that has been idle longest."""

    name = "in-turns"

    def __init__(self, rule, first, state=(0,)):
        self.opening = np.array(state), np.array(first), rule

    def begin(self, n_workers, seed):
        return MethodInit(*self.opening, 0, takes_turns=True)


@pytest.mark.parametrize("times", ["linear", "linear+links:latency=0.7"])
def test_busy_worker_gets_no_second_job(times):
    """A worker whose gradient is in transit also counts as busy."""
    jobs = check(TakesTurns(_assign_next, range(N), (-1, 1)), times, until_time=12.0).trace.jobs
    for worker in range(N):
        own = jobs.worker == worker
        assert (jobs.assign_time[own][1:] >= jobs.arrival_time[own][:-1]).all()


def test_deferred_job_survives_resume(tmp_path):
    """Five jobs for four workers."""
    pytest.importorskip("safetensors")
    method = TakesTurns(_assign_next, [*range(N), 0], (0, 0))
    reference = check(method, "linear", steps=9)
    saving = {"workers": ag.Virtual("linear"), "checkpoints": ag.Checkpoints(tmp_path), "seed": 3}
    ag.train(quadratic(), method, 0.05, steps=4, **saving)
    rest = ag.train(quadratic(), method, 0.05, steps=9, resume=True, **saving)
    assert rest.trace.equals(reference.trace)


def test_restarted_worker_waits_for_its_turn():
    """At t = 1, the jobs go to workers 2 and 3, so nothing finishes at t = 1.5."""
    trace = check(
        TakesTurns(_restart_once, [0, 1]), ag.times.Fixed([1.0, 1.5, 9.0, 9.0]), steps=5
    ).trace
    assert trace.step_times.tolist() == [1, 10, 10, 11, 11.5]
    assert trace.jobs.worker.tolist() == [0, 1, 2, 3, 1, 0, 2, 3]


class RandomDecisions(ag.Method):
    """Makes random valid decisions: queued and canceled jobs, a table, several steps."""

    name = "method"

    def __init__(self, share_cancelled, share_assigned):
        self.share_cancelled, self.share_assigned = share_cancelled, share_assigned

    def n_entries(self, n_workers):
        return 3

    def start(self, server):
        for _ in range(int(server.rng.integers(1, 2 * server.n_workers))):
            server.assign(int(server.rng.integers(server.n_workers)))

    def arrive(self, server, worker, read_step):
        rng = server.rng
        verdict = rng.integers(4)
        if verdict == 0:
            server.drop()
        elif verdict == 1:
            server.hold(int(rng.integers(3)))
        else:
            server.apply(float(rng.choice([1.0, 0.5, -0.25])))
        for _ in range(int(rng.integers(5))):
            other, chance = int(rng.integers(server.n_workers)), rng.random()
            if chance < self.share_cancelled:
                (server.cancel if rng.random() < 0.6 else server.restart)(other)
            elif chance < self.share_cancelled + self.share_assigned:
                server.assign(other)
            elif chance < 0.8:
                server.take_step()
            elif chance < 0.9:
                server.weigh(int(rng.integers(3)), float(rng.choice([0.0, 1.0, 0.3])))
            else:
                server.clear(int(rng.integers(3)))
        server.assign(worker)


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(
    st.integers(0, 10**6),
    st.sampled_from([0.0, 0.1, 0.3]),
    st.sampled_from([0.1, 0.3]),
    st.lists(st.sampled_from([0.1, 0.2, 0.3, 0.6, 1.0]), min_size=N, max_size=N),
)
def test_random_method_matches_simulate_with_ties(seed, share_cancelled, share_assigned, scale):
    method = RandomDecisions(share_cancelled, share_assigned)
    check(method, ag.times.Fixed(scale=scale), jobs=60, seed=seed)


class StartDependentTimes(ag.Times):
    """Durations that depend on the start time."""

    def seconds(self, worker, draw, start):
        return 0.1 * (worker + 1) + 0.05 * start


class NanTimes(ag.Times):
    """The second job of worker 1 has a NaN duration."""

    def seconds(self, worker, draw, start):
        return np.nan if (worker, draw) == (1, 1) else 1.0


class ZeroTimes(ag.Times):
    """All durations are zero."""

    def seconds(self, worker, draw, start):
        return 0.0


def test_user_defined_times():
    check(ag.methods.Pure(), StartDependentTimes(), steps=50)


def test_invalid_duration_error_matches_simulate(error_line):
    options = {"steps": 50}
    workers = ag.Virtual(NanTimes())
    text = error_line(
        lambda: ag.train(quadratic(), ag.methods.Pure(), 0.1, workers=workers, **options)
    )
    assert text == error_line(
        lambda: ag.simulate(ag.methods.Pure(), NanTimes(), n_workers=N, **options)
    )
    assert "got nan for worker 1, draw 1." in text


@pytest.mark.long
def test_stalled_clock_is_rejected_without_other_limit(error_line, monkeypatch):
    monkeypatch.setattr("asgrad.engine.simulation.stall_detection._MAX_EVENTS", 50)
    workers, method = ag.Virtual(ZeroTimes()), ag.methods.Pure()
    assert "train: time does not advance at 0 s: the last 40" in error_line(
        lambda: ag.train(quadratic(), method, 0.1, workers=workers, until_time=1.0)
    )
    check(method, ZeroTimes(), steps=5000)
    check(method, ZeroTimes(), jobs=5000)


class StatefulTimes(ag.Times):
    """Each job takes 10% longer than the previous job of its worker."""

    def __init__(self):
        self.last = {}

    def seconds(self, worker, draw, start):
        self.last[worker, draw] = 1.1 * self.last.get((worker, draw - 1), worker + 1.0)
        return self.last[worker, draw]


def test_stateful_times_are_restored_on_resume(tmp_path):
    pytest.importorskip("safetensors")
    reference = check(ag.methods.Pure(), StatefulTimes(), jobs=40)
    for jobs in (9, 40):
        run = ag.train(
            quadratic(), "pure", 0.05, workers=ag.Virtual(StatefulTimes()), seed=3, jobs=jobs,
            checkpoints=ag.Checkpoints(tmp_path / "run"), resume=jobs == 40,
        )  # fmt: skip
    assert run.trace.equals(reference.trace)


@pytest.mark.parametrize("times", TIMES[::2], ids=lambda times: times.label)
@pytest.mark.parametrize(
    "method",
    [
        ag.methods.Shuffled(),  # queues
        ag.methods.Ringmaster(max_delay=2, stop_stale=True),  # cancels
        ag.methods.Ringleader(),  # a table
        RandomDecisions(0.1, 0.3),
    ],
    ids=lambda method: method.label,
)
def test_resume_matches_uninterrupted_run(method, times, tmp_path):
    """After a limit, after a callback error, and from intermediate checkpoints."""
    pytest.importorskip("safetensors")
    reference = check(method, times, jobs=40)

    def train(folder, **options):
        return ag.train(
            quadratic(), method, 0.05, workers=ag.Virtual(times), seed=3,
            checkpoints=ag.Checkpoints(tmp_path / folder, steps=1, keep=100), **options,
        )  # fmt: skip

    def resumed(folder):
        run = train(folder, jobs=40, resume=True)
        assert run.trace.header == reference.trace.header
        assert run.trace.equals(reference.trace)
        np.testing.assert_array_equal(run.model, reference.model)

    for jobs in (0, 7, 20):
        short = train(f"limit-{jobs}", jobs=jobs)
        again = train(f"limit-{jobs}", jobs=jobs, resume=True)  # nothing is left to do
        assert again.trace.equals(short.trace)
        resumed(f"limit-{jobs}")

    arrived = []

    def broken(job):
        arrived.append(job)
        if len(arrived) == 9:
            raise RuntimeError("no more")

    with pytest.raises(RuntimeError, match="no more"):
        train("raised", jobs=40, on_arrival=broken)
    resumed("raised")
    for path in list_checkpoints(tmp_path / "raised")[1:-1:8]:  # those that were written in time
        for name in (path.name, "journal"):
            shutil.copytree(path.parent / name, tmp_path / f"alone-{path.name}" / name)
        resumed(f"alone-{path.name}")


class ThreeJobs(ag.Method):
    """Keeps three jobs on one worker. Lost jobs may go to any worker."""

    any_worker = True

    def start(self, server):
        for _ in range(3):
            server.assign(0)

    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()
        server.assign(worker)


@pytest.mark.long
@pytest.mark.parametrize(
    "times",
    [
        "fixed+away:workers=0,begins=0.5,ends=99",
        "fixed+links:server_bandwidth=1,size=1,upload=1+away:workers=0,begins=0.5,ends=99",
        "fixed+links:server_bandwidth=1,size=0,upload=3+away:workers=0,begins=3.5,ends=99",
    ],
)
def test_resume_at_any_event_matches_uninterrupted_run(times, tmp_path, monkeypatch):
    """Includes a stop directly after the outage in which three jobs are lost."""
    pytest.importorskip("safetensors")
    n_events, stop_at, handle = 0, 0, ServerRuntime.handle

    def counted(loop, event):
        nonlocal n_events
        n_events += 1
        loop.interrupted |= n_events == stop_at
        return handle(loop, event)

    monkeypatch.setattr(ServerRuntime, "handle", counted)
    options = {"workers": ag.Virtual(times), "evaluate_every": None}
    reference = ag.train(quadratic(), ThreeJobs(), 0.05, until_time=14.0, **options)
    assert (reference.trace.jobs.fate == ag.trace.JobStatus.LOST).sum() == 3
    assert reference.trace.n_steps > 2
    for stop_at in range(1, n_events + 1):
        options["checkpoints"] = ag.Checkpoints(tmp_path / str(stop_at), steps=1)
        n_events = 0
        ag.train(quadratic(), ThreeJobs(), 0.05, until_time=13.0, **options)
        n_events = -1000
        again = ag.train(quadratic(), ThreeJobs(), 0.05, until_time=14.0, resume=True, **options)
        assert again.trace.equals(reference.trace)
        np.testing.assert_array_equal(again.model, reference.model)


def test_evaluations_follow_virtual_time():
    """An evaluation follows all events at its time, and is skipped if nothing changed."""
    problem = ag.problems.Quadratic(np.ones(2), n_workers=2)
    options = {"workers": ag.Virtual(ag.times.Fixed(scale=1.0)), "until_time": 6.0}
    run = ag.train(problem, ag.methods.Pure(), 0.1, evaluate_every=1.5, **options)
    # Both workers arrive at 1, 2, 3, ...; at 3 and 6 the evaluation comes after them.
    assert run.times.tolist() == [0.0, 1.5, 3.0, 4.5, 6.0]
    assert run.steps.tolist() == [0, 2, 6, 8, 12]
    run = ag.train(problem, ag.methods.Pure(), 0.1, evaluate_every=0.25, **options)
    assert run.times.tolist() == [0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0]
    assert run.steps.tolist() == [0, 2, 4, 6, 8, 10, 12]


def test_target_stops_at_the_same_step():
    options = {"target": 0.2, "evaluate_every": 0.5, "seed": 1}
    runs = [
        ag.train(quadratic(), "sync", 0.2, workers=ag.Virtual("exponential"), **options)
        for _ in range(2)
    ]
    assert {run.status for run in runs} == {StopReason.TARGET}
    assert runs[0].trace.equals(runs[1].trace)
    np.testing.assert_array_equal(runs[0].times, runs[1].times)
    # The run ends at the first evaluation that reaches the target.
    assert runs[0].trace.header.end_time == runs[0].times[-1]
    assert (runs[0].gradient_norm[:-1] > 0.2).all()


def test_evaluation_error_ends_run():
    def broken(step, now, loss, norm):
        if step > 3:
            raise RuntimeError("log is full")

    with pytest.raises(RuntimeError, match="log is full"):
        ag.train(
            quadratic(), "pure", 0.1, workers=ag.Virtual("linear"), steps=50, on_evaluation=broken
        )


def test_ctrl_c_stops_run_cleanly():
    def stop(step, now):
        if step == 10:
            signal.raise_signal(signal.SIGINT)

    run = ag.train(quadratic(), "pure", 0.1, workers=ag.Virtual("linear"), steps=50, on_step=stop)
    assert run.status == StopReason.INTERRUPTED
    assert run.trace.n_steps == 11


def test_canceled_jobs_are_not_computed():
    computed = []

    class Counting(ag.Problem):
        """f = ‖x‖²/2."""

        dim, n_workers = 2, N

        def gradient(self, x, worker, draw=0, rng=None):
            computed.append((worker, draw))
            return x

        def loss(self, x):
            return float(x @ x / 2)

        def full_gradient(self, x):
            return x

    workers = ag.Virtual(ag.times.Fixed(scale=[1.0, 1e9, 1e9, 1e9]))
    run = ag.train(
        Counting(), ag.methods.MSync(m=1), 0.1, workers=workers, steps=20, evaluate_every=None
    )
    assert run.trace.header.end_time == 20.0
    assert computed == [(0, 0), *((0, draw) for draw in range(20))]  # the first compiles


@pytest.mark.parametrize("limit", [{"steps": 5}, {"steps": 11}, {"until_time": 3.1}])
def test_final_evaluation_does_not_shift_schedule_on_resume(limit, tmp_path):
    pytest.importorskip("safetensors")
    problem, saving = ag.problems.Tridiagonal(4, n_workers=3), ag.Checkpoints(tmp_path)
    options = {"workers": ag.Virtual("linear"), "evaluate_every": 3.3}
    reference = ag.train(problem, "pure", 0.1, steps=40, **options)
    short = ag.train(problem, "pure", 0.1, checkpoints=saving, **limit, **options)
    rest = ag.train(problem, "pure", 0.1, steps=40, checkpoints=saving, resume=True, **options)
    assert rest.steps.tolist() == sorted({*reference.steps, short.trace.n_steps})


def test_resume_requires_same_times(tmp_path, error_line):
    pytest.importorskip("safetensors")

    def train(folder, workers, **options):
        saving = ag.Checkpoints(tmp_path / folder)
        return ag.train(quadratic(), "pure", 0.1, workers=workers, checkpoints=saving, **options)

    virtual = ag.Virtual("linear")
    train("virtual", virtual, steps=5)
    train("threads", ag.Threads(), steps=5)
    for workers, label in ((ag.Threads(), "measured"), (ag.Virtual("sqrt"), "sqrt")):
        text = error_line(lambda w=workers: train("virtual", w, steps=9, resume=True))
        assert f"times = linear, this one has {label}" in text
    text = error_line(lambda: train("threads", virtual, steps=9, resume=True))
    assert "times = measured, this one has linear" in text


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"times": 3.0}, "Virtual: times must be a Times, for instance"),
        ({"times": "liner"}, "Did you mean 'linear'"),
        ({"times": "linear", "n_workers": 2.5}, "Virtual: n_workers must be an integer"),
    ],
)
def test_invalid_options_are_rejected(options, expected, error_line):
    assert expected in error_line(lambda: ag.Virtual(**options))
