"""The server runtime, driven by scripted workers, and its error handling."""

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
from asgrad.training import StopReason, checkpoint, checkpoint_log
from asgrad.training.evaluation import Evaluator
from asgrad.training.resume import RunProgress
from asgrad.training.server import runtime
from asgrad.training.supervisor import Supervisor, stop_on_ctrl_c
from asgrad.training.workers.base import Arrival, Joined, Session, Stopwatch, Workers
from support import waiting


class Scripted(Workers, Session):
    """Single-use workers that deliver scripted batches of events."""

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
        """Return the arrival of the worker's oldest job."""
        return Arrival(self.jobs[worker].pop(0), np.full((2, 1), 0.1))

    def go_offline(self, worker):
        """Return a permanent failure at the worker's oldest job."""
        return Arrival(self.jobs[worker].pop(0), None, "gone", offline=True)


def train(method, workers, **limits):
    problem = ag.problems.Quadratic(np.ones(2), n_workers=3)
    return ag.train(problem, method, 0.1, workers=workers, **limits)


@pytest.mark.parametrize(
    ("method", "at_steps"),
    [
        (ag.methods.Pure(), [1, 2, 3, 4, 5, 6]),
        # the fourth arrival is worker 1's second, and is held back
        (ag.methods.Ringleader(), [3, 5, 6]),
    ],
)
def test_batched_arrivals_keep_their_order(method, at_steps):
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
def test_rejoining_worker_gets_exactly_one_job(method):

    def back(workers):
        workers.away.clear()
        return [workers.gradient(0), Joined(2)]

    def stop(workers):
        signal.raise_signal(signal.SIGINT)
        return []

    workers = Scripted(back, stop, away=[2])
    assert train(method, workers, steps=5).status == StopReason.INTERRUPTED
    in_flight = [job for job in workers.jobs[2] if job.status == JobStatus.IN_FLIGHT]
    assert len(in_flight) == 1


def test_run_continues_if_worker_joins_as_last_one_leaves():

    def swap(workers):
        workers.away = {0, 2}
        return [workers.go_offline(0), Joined(1)]

    workers = Scripted(swap, lambda workers: [workers.gradient(1)], away=[1, 2])
    run = train(ag.methods.Pure(), workers, steps=1, until_time=60)
    assert run.status == StopReason.STEPS


def test_run_stops_when_all_workers_leave():
    workers = Scripted(lambda workers: [workers.go_offline(worker) for worker in range(3)])
    workers.away = set()
    run = train(ag.methods.Sync(), workers, steps=5, until_time=60)
    assert run.status == StopReason.TOO_FEW_WORKERS
    assert (run.trace.jobs.fate == JobStatus.LOST).all()


def test_evaluation_exception_is_raised():

    def on_evaluation(step, now, loss, norm):
        raise RuntimeError("no room for the log")

    with pytest.raises(RuntimeError, match="no room for the log"):
        train(ag.methods.Pure(), ag.Threads(), target=1e-300, on_evaluation=on_evaluation)


@pytest.mark.usefixtures("all_checkpoints")
@pytest.mark.filterwarnings("ignore:checkpoint at step .*no space left")
def test_failed_checkpoint_is_reported_and_later_ones_are_written(tmp_path, monkeypatch):
    pytest.importorskip("safetensors")
    written, write_arrays = [], checkpoint.write_arrays

    def full_at_first(path, arrays):
        written.append(path)
        if len(written) <= 2:
            raise Exception("no space left")
        return write_arrays(path, arrays)

    for module in (checkpoint, checkpoint_log):
        monkeypatch.setattr(module, "write_arrays", full_at_first)
    checkpoints = ag.Checkpoints(tmp_path / "kept", steps=5, seconds=1e9, keep=9)
    run = train(ag.methods.Pure(), ag.Threads(), steps=18, checkpoints=checkpoints)
    failed = [failure.partition(":")[0] for failure in run.failures if "no space" in failure]
    assert failed == ["checkpoint at step 0", "checkpoint at step 5"]
    saved_steps = sorted(int(path.name[5:]) for path in (tmp_path / "kept").glob("step-*"))
    assert saved_steps == [10, 15, 18]


def test_exception_in_sleep_model_fails_job():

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
    ("options", "message"),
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
def test_wrong_argument_types_are_rejected(options, message):
    with pytest.raises(ag.AsgradError, match=message):
        train(ag.methods.Pure(), options.pop("workers", None), steps=5, **options)


class Waiting(ag.Problem):
    """The second and third evaluations block until ten more steps have been taken."""

    n_workers, dim = 3, 2

    def __init__(self):
        self.n_steps, self.n_evaluations, self.gained = 0, 0, []

    def gradient(self, x, worker, draw=0, rng=None):
        time.sleep(0.001)
        return x

    def loss(self, x):
        return 0.0

    def full_gradient(self, x):
        self.n_evaluations += 1
        if self.n_evaluations in (2, 3):
            started, limit = self.n_steps, waiting.clock() + 60.0
            while self.n_steps < started + 10 and waiting.clock() < limit:
                time.sleep(0.001)
            self.gained.append(self.n_steps - started)
        return np.full(2, float(self.n_evaluations < 4))

    def count(self, step, now):
        self.n_steps = step + 1


def test_server_steps_during_evaluation():
    problem = Waiting()
    run = ag.train(
        problem, ag.methods.Pure(), 0.05, target=0.5, until_time=60.0, evaluate_every=0.01,
        on_step=problem.count,
    )  # fmt: skip
    assert run.status == StopReason.TARGET
    assert len(problem.gained) == 2
    assert min(problem.gained) >= 10


def test_evaluation_compiles_before_clock_starts(monkeypatch):
    from asgrad.training import evaluation

    started = []
    start = Stopwatch.start
    monkeypatch.setattr(Stopwatch, "start", lambda self: (started.append("clock"), start(self)))
    make_evaluate = evaluation._make_evaluate

    def recording(*args):
        evaluate = make_evaluate(*args)
        return lambda *model: (started.append("evaluation"), evaluate(*model))[1]

    monkeypatch.setattr(evaluation, "_make_evaluate", recording)
    train(ag.methods.Pure(), None, steps=3)
    assert started[:3] == ["clock", "evaluation", "clock"]  # constructed, compiled, started


def test_sleep_must_be_a_time_model(error_line):
    assert "sleep must be a Times" in error_line(lambda: ag.Threads(sleep=0.1))
    assert ag.Threads(sleep="exponential:scale=0.1").sleep == ag.times.Exponential(0.1)
    assert "Did you mean 'exponential'" in error_line(lambda: ag.Threads(sleep="exponental"))


class Idle(ag.Method):
    """Assigns one job per worker and never another."""

    name = "idle"

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        server.apply(1.0)
        server.take_step()


def test_idle_method_is_named_in_error(error_line):
    text = error_line(lambda: train(Idle(), None, steps=50))
    assert text.startswith("idle: every worker is idle after 3 steps and none was assigned a job")
    assert train(Idle(), None, steps=3).status == StopReason.STEPS


def test_first_ctrl_c_sets_flag_and_second_aborts():
    run = SimpleNamespace(interrupted=False)  # the handler may touch no other attribute
    with stop_on_ctrl_c(run):
        signal.raise_signal(signal.SIGINT)
        assert run.interrupted
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)


class Queued(runtime.ServerRuntime):
    """A runtime that delivers another event whenever it processes one."""

    def __init__(self, incoming, n_workers=3):
        problem = SimpleNamespace(n_workers=n_workers)
        super().__init__(SimpleNamespace(problem=problem, workers=0, on_step=None, on_arrival=None))
        self.incoming, self.handled = list(incoming), []

    def _process(self, events):
        self.handled += events
        if self.incoming:
            assert not self.deliver([self.incoming.pop(0)])  # the lock is already held


def test_deliver_processes_in_order_up_to_batch_limit():
    run = Queued("bcdefg")
    assert run.deliver(["a"])
    assert run.handled == list("abc")
    assert run.deliver(())
    assert run.handled == list("abcdef")
    assert not run.deliver(())
    assert run.handled == list("abcdefg")
    assert not run.deliver(())


def test_backlog_drains_with_one_worker():
    run = Queued("", n_workers=1)
    with run._lock:
        for _ in range(5):
            assert not run.handle([])
    assert any(not run.handle([]) for _ in range(6))


def test_zero_steps_ignores_early_arrival(monkeypatch):
    handle, incoming = runtime.ServerRuntime.handle, threading.Event()

    def late(run, events):
        assert waiting.wait_for(incoming.wait, 20.0)
        return handle(run, events)

    def deliver(run, events, deliver=runtime.ServerRuntime.deliver):
        has_backlog = deliver(run, events)
        if events:
            incoming.set()
        return has_backlog

    monkeypatch.setattr(runtime.ServerRuntime, "handle", late)
    monkeypatch.setattr(runtime.ServerRuntime, "deliver", deliver)
    problem = ag.problems.Tridiagonal(4, n_workers=1)
    assert ag.train(problem, "pure", 0.1, steps=0).trace.n_steps == 0


def test_no_thread_overtakes_queued_arrivals(monkeypatch):
    queued, processed, all_asked = [], [], threading.Event()
    deliver = runtime.ServerRuntime.deliver

    def recording(run, events):
        queued.extend(event.job.worker for event in events)
        if len(set(queued)) == 8:
            all_asked.set()
        return deliver(run, events)

    def on_arrival(job):
        processed.append(job.worker)
        if len(processed) == 1:
            assert waiting.wait_for(all_asked.wait, 60.0)

    monkeypatch.setattr(runtime.ServerRuntime, "deliver", recording)
    problem = ag.problems.Quadratic(np.ones(2), n_workers=8)
    ag.train(problem, ag.methods.Pure(), 0.1, steps=40, on_arrival=on_arrival)
    second = [*processed, processed[0]].index(processed[0], 1)
    assert len(set(processed[:second])) >= 7  # the last worker may not have queued its event yet


def test_stop_reason_is_kept_if_evaluation_changes(monkeypatch):
    seen = iter([False, True])
    monkeypatch.setattr(Evaluator, "has_diverged", lambda evaluator: next(seen, False))
    workers = Scripted(lambda s: [s.gradient(0), s.gradient(1), s.gradient(2)])
    run = train(ag.methods.Pure(), workers, steps=20)
    assert run.status == StopReason.DIVERGED
    assert run.trace.n_steps == 0


@pytest.mark.parametrize("is_free", [True, False])
def test_state_is_saved_only_if_lock_is_free(is_free, monkeypatch):
    monkeypatch.setattr(runtime, "_LOCK_TIMEOUT", 0.01)
    run, saved = Queued("b"), []
    run.status, run.start, run.clock = StopReason.STEPS, lambda: None, lambda: 1.0
    updater = SimpleNamespace(snapshot_of_model=lambda: SimpleNamespace(steps=[0]))
    run.server = SimpleNamespace(updater=updater)
    run.session = writer = SimpleNamespace(close=lambda: None, is_consistent=True)
    evaluator = SimpleNamespace(
        submit=lambda *_: None, close=lambda: None, error=None, has_diverged=lambda: False
    )
    supervisor = Supervisor(run, None, evaluator, writer, RunProgress())
    monkeypatch.setattr(supervisor, "save", saved.append)
    if not is_free:
        run._lock.acquire()
    assert supervisor.run() == StopReason.STEPS
    assert saved == [1.0] * is_free
    assert not run.deliver(["a"])
    assert run.handled == []


@pytest.mark.parametrize("workers", [ag.Threads(), ag.Virtual(ag.times.Linear())])
def test_session_is_freed_without_garbage_collection(workers):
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
