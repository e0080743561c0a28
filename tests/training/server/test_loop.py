"""The loop of a live run, told by scripted workers what happens; and what goes wrong beside it."""

from __future__ import annotations

import gc
import signal
import threading
import time
import weakref
from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
from asgrad.trace import JobStatus
from asgrad.training import StopReason, checkpoint
from asgrad.training.server import loop as live
from asgrad.training.workers.base import Arrival, Joined, Session, Stopwatch, Workers


class Scripted(Workers, Session):
    """Workers whose events come in batches, made from the jobs they have; for one run."""

    def __init__(self, *script, away=()):
        self.script, self.away = list(script), set(away)
        self.jobs = {0: [], 1: [], 2: []}

    def open(self, context):
        self.now = context.clock
        return self

    def submit(self, job, x):
        if job.worker in self.away:
            return False
        job.start_time = self.now()
        self.jobs[job.worker].append(job)
        return True

    def wait(self, until):
        return self.script.pop(0)(self) if self.script and until > 0 else []

    def close(self):
        pass

    def gradient(self, worker):
        """The worker's first job arrives."""
        return Arrival(self.jobs[worker].pop(0), np.full((2, 1), 0.1))

    def gone(self, worker):
        """The worker leaves at its first job."""
        return Arrival(self.jobs[worker].pop(0), None, "gone", gone=True)


def train(method, workers, **limits):
    """Three workers on ‖x‖²/2."""
    problem = ag.problems.Quadratic(np.ones(2), n_workers=3)
    return ag.train(problem, method, 0.1, workers=workers, **limits)


@pytest.mark.parametrize(
    ("method", "at_steps"),
    [
        (ag.methods.Pure(), [1, 2, 3, 4, 5, 6]),
        (ag.methods.Ringleader(), [3, 5, 6]),  # the fourth is worker 1's second: a spare
    ],
)
def test_gradients_that_arrive_together_are_counted_one_by_one(method, at_steps):
    """The last worker's comes first, though all jobs started at one moment."""
    order = [2, 0, 1, 1, 2, 0]
    workers = Scripted(
        lambda e: [e.gradient(worker) for worker in order[:3]],
        lambda e: [e.gradient(worker) for worker in order[3:]],
    )
    run = train(method, workers, jobs=6)
    jobs = run.trace.jobs
    came = np.argsort(jobs.arrival_time)[:6]
    assert jobs.worker[came].tolist() == order
    assert np.unique(jobs.arrival_time[came]).size == 6
    problem = ag.problems.Quadratic(np.ones(2), n_workers=3)
    counted = ag.replay(run.trace, problem, 0.1, evaluations=6).gradients
    assert counted.tolist() == [0, *at_steps]


@pytest.mark.parametrize(
    "method",
    [
        ag.methods.Ringmaster(max_delay=1, stop_stale=True),
        ag.methods.Rennala(batch=1, stop_stale=True),
    ],
)
def test_a_worker_that_joins_when_the_method_gives_it_a_job_gets_one(method):
    """Not the one that is owed as well."""

    def back(workers):
        workers.away.clear()
        return [workers.gradient(0), Joined(2)]

    def stop(workers):
        signal.raise_signal(signal.SIGINT)
        return []

    workers = Scripted(back, stop, away=[2])
    assert train(method, workers, steps=5).status == StopReason.INTERRUPTED
    in_flight = [job for job in workers.jobs[2] if job.fate == JobStatus.IN_FLIGHT]
    assert len(in_flight) == 1


def test_a_run_goes_on_if_the_last_worker_leaves_when_another_joins():
    """In one batch of events."""

    def swap(workers):
        workers.away = {0, 2}
        return [workers.gone(0), Joined(1)]

    workers = Scripted(swap, lambda workers: [workers.gradient(1)], away=[1, 2])
    run = train(ag.methods.Pure(), workers, steps=1, until_time=60)
    assert run.status == StopReason.STEPS


def test_a_run_without_workers_ends():
    """All leave, none may join."""
    workers = Scripted(lambda workers: [workers.gone(worker) for worker in range(3)])
    workers.away = set()
    run = train(ag.methods.Sync(), workers, steps=5, until_time=60)
    assert run.status == StopReason.TOO_FEW_WORKERS
    assert (run.trace.jobs.fate == JobStatus.LOST).all()


def test_what_an_evaluation_raises_ends_the_run():
    """It is raised where the run was started, not lost in a thread."""

    def on_evaluation(step, now, loss, norm):
        raise RuntimeError("no room for the log")

    with pytest.raises(RuntimeError, match="no room for the log"):
        train(ag.methods.Pure(), ag.Threads(), target=1e-300, on_evaluation=on_evaluation)


@pytest.mark.usefixtures("all_checkpoints")
def test_a_checkpoint_that_cannot_be_written_is_reported_and_later_ones_are(tmp_path, monkeypatch):
    """Whatever the library that writes it raises on a full disk."""
    pytest.importorskip("safetensors")
    written, write_arrays = [], checkpoint.write_arrays

    def full_at_first(path, arrays):
        written.append(path)
        if len(written) <= 2:
            raise Exception("no space left")
        return write_arrays(path, arrays)

    monkeypatch.setattr(checkpoint, "write_arrays", full_at_first)
    kept = ag.Checkpoints(tmp_path / "kept", steps=5, seconds=1e9, keep=9)
    run = train(ag.methods.Pure(), ag.Threads(), steps=18, checkpoints=kept)
    failed = [failure.partition(":")[0] for failure in run.failures if "no space" in failure]
    assert failed == ["checkpoint at step 0", "checkpoint at step 5"]
    there = sorted(int(path.name[5:]) for path in (tmp_path / "kept").glob("step-*"))
    assert there == [10, 15, 18]


def test_a_sleep_that_raises_is_the_jobs_failure():
    """The worker is given up after its restarts; the run ends."""

    class Broken(ag.times.Fixed):
        def begin(self, n_workers, seed):
            clock = super().begin(n_workers, seed)

            def seconds(*arguments):
                raise ValueError("no such time")

            return clock._replace(seconds=seconds)

    run = train(ag.methods.Pure(), ag.Threads(sleep=Broken(), restarts=1), steps=50)
    assert run.status == StopReason.TOO_FEW_WORKERS
    assert "no such time" in run.failures[0]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"workers": "ray"}, "workers must be a Workers"),
        ({"checkpoints": "kept"}, "checkpoints must be a Checkpoints"),
        ({"workers": ag.Threads(slowdown=2)}, "slowdown must hold one number for each worker"),
        ({"workers": ag.Threads(slowdown=[1, 1, float("inf")])}, ">= 1 and finite"),
        ({"workers": ag.Threads(slowdown="1,1,5")}, "one number for each worker, for instance"),
        ({"workers": ag.Threads(slowdown=[1, None, 5])}, "slowdown must be a number, got None"),
        ({"workers": ag.Threads}, "workers must be a Workers"),
        ({"on_open": True}, "on_open must be a function, got True"),
        ({"on_step": 3}, "on_step must be a function, got 3"),
        ({"on_arrival": "log"}, "on_arrival must be a function"),
        ({"on_evaluation": []}, "on_evaluation must be a function"),
    ],
)
def test_other_kinds_are_refused(options, said):
    """With what was expected."""
    with pytest.raises(ag.AsgradError, match=said):
        train(ag.methods.Pure(), options.pop("workers", None), steps=5, **options)


class Waiting(ag.Problem):
    """Its second and third evaluation last until ten further steps were taken."""

    n_workers, dim = 3, 2

    def __init__(self):
        self.n_steps, self.n_evaluations, self.gained = 0, 0, []

    def gradient(self, x, worker, draw=0, rng=None):
        """x, after a millisecond."""
        time.sleep(0.001)
        return x

    def loss(self, x):
        """Nothing."""
        return 0.0

    def full_gradient(self, x):
        """0 from the fourth evaluation on."""
        self.n_evaluations += 1
        if self.n_evaluations in (2, 3):
            begun, limit = self.n_steps, time.monotonic() + 60.0
            while self.n_steps < begun + 10 and time.monotonic() < limit:
                time.sleep(0.001)
            self.gained.append(self.n_steps - begun)
        return np.full(2, float(self.n_evaluations < 4))

    def count(self, step, now):
        """Called at every step."""
        self.n_steps = step + 1


def test_the_server_steps_while_a_model_is_evaluated():
    """An evaluation that waits for further steps gets them."""
    problem = Waiting()
    run = ag.train(
        problem, ag.methods.Pure(), 0.05, target=0.5, until_time=60.0, evaluate_every=0.01,
        on_step=problem.count,
    )  # fmt: skip
    assert run.status == StopReason.TARGET
    assert len(problem.gained) == 2
    assert min(problem.gained) >= 10


def test_evaluations_are_compiled_before_the_clock_starts(monkeypatch):
    """A kernel that takes long to compile costs the run nothing."""
    from asgrad.training import evaluation

    begun = []
    start = Stopwatch.start
    monkeypatch.setattr(Stopwatch, "start", lambda self: (begun.append("clock"), start(self)))
    made = evaluation._evaluation

    def noted(*of):
        evaluate = made(*of)
        return lambda *model: (begun.append("evaluation"), evaluate(*model))[1]

    monkeypatch.setattr(evaluation, "_evaluation", noted)
    train(ag.methods.Pure(), None, steps=3)
    assert begun[:3] == ["clock", "evaluation", "clock"]  # made, compiled, started


def test_sleeps_are_times(refused):
    """Not a number of seconds; as a text, too, as everywhere."""
    assert "sleep must be a Times" in refused(lambda: ag.Threads(sleep=0.1))
    assert ag.Threads(sleep="exponential:scale=0.1").sleep == ag.times.Exponential(0.1)
    assert "Did you mean 'exponential'" in refused(lambda: ag.Threads(sleep="exponental"))


class Idle(ag.Method):
    """Gives every worker one job, and no more."""

    name = "idle"

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        server.apply(1.0)
        server.take_step()


def test_a_method_that_leaves_all_workers_idle_is_named(refused):
    """It is no lack of workers."""
    text = refused(lambda: train(Idle(), None, steps=50))
    assert text.startswith("idle: every worker is idle after 3 steps and none was assigned a job")
    assert train(Idle(), None, steps=3).status == StopReason.STEPS


def test_ctrl_c_takes_no_lock_that_the_run_may_hold():
    """The first only sets a flag, in whatever moment it comes; the second breaks off."""
    run = SimpleNamespace(interrupted=False)  # nothing else is there to be touched
    with live.ctrl_c_ends(run):
        signal.raise_signal(signal.SIGINT)
        assert run.interrupted
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)


class Queued(live.ServerRuntime):
    """A run of three workers: whenever something is dealt with, something new is brought."""

    def __init__(self, brought, n_workers=3):
        super().__init__(SimpleNamespace(n_workers=n_workers), None, None, None)
        self.brought, self.dealt = list(brought), []

    def _deal_with(self, events):
        self.dealt += events
        if self.brought:
            assert not self.deliver([self.brought.pop(0)])  # somebody deals with it


def test_what_is_brought_is_dealt_with_in_order_and_in_turns():
    """Who brings something deals with as much as there are workers, then has its own work."""
    run = Queued("bcdefg")
    assert run.deliver(["a"])
    assert run.dealt == list("abc")
    assert run.deliver(())
    assert run.dealt == list("abcdef")
    assert not run.deliver(())
    assert run.dealt == list("abcdefg")
    assert not run.deliver(())


def test_what_was_left_during_a_long_step_is_worked_off():
    """Also with one worker: else the thread that plays would ask again and again, for ever."""
    run = Queued("", n_workers=1)
    with run._lock:
        for _ in range(5):
            assert not run.handle([])
    assert any(not run.handle([]) for _ in range(6))


def test_a_run_of_no_steps_takes_none(monkeypatch):
    """Though a worker may bring a gradient before anybody looks at the limits."""
    handle, brought = live.ServerRuntime.handle, threading.Event()

    def late(run, events):
        assert brought.wait(20.0)
        return handle(run, events)

    def deliver(run, events, deliver=live.ServerRuntime.deliver):
        found = deliver(run, events)
        if events:
            brought.set()
        return found

    monkeypatch.setattr(live.ServerRuntime, "handle", late)
    monkeypatch.setattr(live.ServerRuntime, "deliver", deliver)
    problem = ag.problems.Tridiagonal(4, n_workers=1)
    assert ag.train(problem, "pure", 0.1, steps=0).trace.n_steps == 0


def test_no_thread_overtakes_others(monkeypatch):
    """All that have asked while one was dealt with come before its next job."""
    asked, taken, all_asked = [], [], threading.Event()
    deliver = live.ServerRuntime.deliver

    def noted(run, events):
        asked.extend(event.job.worker for event in events)
        if len(set(asked)) == 8:
            all_asked.set()
        return deliver(run, events)

    def on_arrival(job):
        taken.append(job.worker)
        if len(taken) == 1:
            assert all_asked.wait(60.0)

    monkeypatch.setattr(live.ServerRuntime, "deliver", noted)
    problem = ag.problems.Quadratic(np.ones(2), n_workers=8)
    ag.train(problem, ag.methods.Pure(), 0.1, steps=40, on_arrival=on_arrival)
    second = [*taken, taken[0]].index(taken[0], 1)
    assert len(set(taken[:second])) >= 7  # the last to ask may be about to


def test_a_limit_that_was_seen_ends_the_run(monkeypatch):
    """Though an evaluation beside the run changes its mind: what was not dealt with is gone."""
    seen = iter([False, True])
    monkeypatch.setattr(live.Evaluator, "has_diverged", lambda evaluator: next(seen, False))
    workers = Scripted(lambda s: [s.gradient(0), s.gradient(1), s.gradient(2)])
    run = train(ag.methods.Pure(), workers, steps=20)
    assert run.status == StopReason.DIVERGED
    assert run.trace.n_steps == 0


@pytest.mark.parametrize("is_free", [True, False])
def test_what_another_thread_is_in_the_middle_of_is_not_saved(is_free, monkeypatch):
    """After a run was broken off it is waited for; nothing is dealt with afterwards."""
    monkeypatch.setattr(live, "_PATIENCE", 0.01)
    run, saved = Queued("b"), []
    run.facts = SimpleNamespace(failures=[])
    run.server.n_steps, run.server.snapshot_of_model = 0, lambda: None
    run.evaluator = SimpleNamespace(ask=lambda *asked: None, close=lambda: None)
    run.keeper = SimpleNamespace(close=lambda: None, failures=[])
    monkeypatch.setattr(run, "_save", saved.append)
    if not is_free:
        run._lock.acquire()
    run.end(1.0)
    assert saved == [1.0] * is_free
    assert not run.deliver(["a"])
    assert run.dealt == []


@pytest.mark.parametrize("workers", [ag.Threads(), ag.Virtual(ag.times.Linear())])
def test_what_a_run_held_is_gone_with_it(workers):
    """At once, without the collector that looks for circles: a large model is in it many times."""
    sessions, problem = [], ag.problems.Tridiagonal(4, n_workers=2)
    gc.disable()
    try:
        ag.train(
            problem, "pure", 0.1, steps=3, workers=workers,
            on_open=lambda session: sessions.append(weakref.ref(session)),
        )  # fmt: skip
        assert sessions[0]() is None
    finally:
        gc.enable()
