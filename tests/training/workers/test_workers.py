"""Behavior shared by all worker backends: virtual time, threads, fake Ray and real Ray."""

from __future__ import annotations

import dataclasses
import os
import pickle
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
import asgrad.training.workers.ray.session
from asgrad.trace import JobStatus
from asgrad.training import StopReason
from asgrad.training.checkpoint import list_checkpoints
from asgrad.training.workers.base import Job, RunContext, Stopwatch
from asgrad.training.workers.ray import shared_memory
from asgrad.training.workers.ray.actor import WorkerActor
from asgrad.training.workers.ray.connection import local_only
from support import waiting

sys.path.insert(0, os.path.dirname(__file__))
from fake_ray import Death, FakeRay

from support.job_accounting import Account

pytestmark = pytest.mark.slow

REAL = ["threads", "fake-ray", "ray"]
METHODS = [
    ag.methods.Pure(),
    ag.methods.Sync(),
    ag.methods.Random(),
    ag.methods.Shuffled(wait=2),
    ag.methods.Minibatch(),
    ag.methods.Ringmaster(max_delay=2, stop_stale=True),
    ag.methods.Rennala(batch=4, stop_stale=True),
    ag.methods.Ringleader(),
]


WAIT_TIMEOUT = 600.0  # seconds; processes start slowly on a busy machine
GRADIENT_SECONDS = 0.001  # the least that a gradient of `Faulty` takes


@pytest.fixture(scope="module")
def real_ray():
    """A local Ray instance shared by the tests of this module."""
    ray = pytest.importorskip("ray")
    with local_only(ray):
        ray.init(
            address="local",
            num_cpus=6,  # enough for two concurrent runs
            include_dashboard=False,
            log_to_driver=False,
            logging_level="error",
        )
    ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])
    ray.cloudpickle.register_pickle_by_value(sys.modules["fake_ray"])
    yield
    ray.shutdown()


def get_backend(on, request):
    """Return the constructor of the named backend."""
    if on == "threads":
        return ag.Threads
    if on == "virtual":
        return partial(ag.Virtual, ag.times.Exponential(0.01))
    if on == "ray":
        request.getfixturevalue("real_ray")
        return partial(ag.Ray, wait_timeout=WAIT_TIMEOUT)
    request.getfixturevalue("fake")
    return ag.Ray


@pytest.fixture(params=["virtual", *REAL])
def kind(request):
    """Each backend."""
    return get_backend(request.param, request)


@pytest.fixture(params=REAL)
def real(request):
    """Each backend that runs in wall-clock time."""
    return get_backend(request.param, request)


class Faulty(ag.Problem):
    """f = ‖x‖²/2, with faults injected by (worker, draw)."""

    n_workers, dim = 3, 4
    is_split = False  # so that runs continue without a worker whose gradients fail

    def __init__(self, faults=None, always=None, dim=4):
        self.faults, self.always, self.dim = faults or {}, always or {}, dim
        self.parent = os.getpid()

    def gradient(self, x, worker, draw=0, rng=None):
        fault = self.faults.get((worker, draw)) or self.always.get(worker)
        if draw == 0:
            fault = None  # workers may compute draw 0 to warm up
        if isinstance(fault, float):
            time.sleep(fault)
        if fault == "raise":
            raise RuntimeError("out of memory")
        if fault == "nan":
            return np.full(self.dim, np.nan)
        if fault == "hang":
            time.sleep(4.0)
        if fault == "hang long":
            time.sleep(60.0)
        if fault == "die" and os.getpid() == self.parent:
            raise Death
        if fault == "die":
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(GRADIENT_SECONDS)
        return x + 0.01 * rng.standard_normal(self.dim)

    def loss(self, x):
        """‖x‖²/2."""
        return float(x @ x / 2)

    def full_gradient(self, x):
        """x."""
        return x


def interrupt_when(condition):
    """Return an arrival callback that sends Ctrl-C when a job satisfies `condition`."""
    ended = []

    def callback(job):
        if not ended and condition(job):  # a second signal would abort the run
            ended.append(job)
            signal.raise_signal(signal.SIGINT)

    return callback


def count(jobs, worker, status=None):
    """Return how many `jobs` belong to `worker`, and have `status` if it is given."""
    return sum(job.worker == worker and status in (None, job.status) for job in jobs)


def train(problem, method, workers, on_arrival=None, on_open=None, until=None, **options):
    """Train from a vector of ones, then check the job accounting and the exact replay.

    With `until`, the run is interrupted once `until(account)` holds. A number of steps does not
    ensure that a given worker takes part, because the others can take all of them.
    """
    start = np.ones(problem.dim)
    if until:
        on_arrival = interrupt_when(lambda job: until(account))
        options["until_time"] = 60.0
    account = Account(problem.n_workers, on_arrival)

    def opened(session):
        account.on_open(session)
        if on_open:
            on_open(session)

    run = ag.train(
        problem, method, 0.1, workers=workers, x0=start, on_open=opened,
        on_arrival=account.on_arrival, **options,
    )  # fmt: skip
    account.check(run, resumed=options.get("resume", False))
    jobs = run.trace.jobs
    keys = set(zip(jobs.worker.tolist(), jobs.draw.tolist(), strict=True))
    assert len(keys) == run.trace.n_jobs
    counts = {fate: int((jobs.fate == fate).sum()) for fate in JobStatus}
    assert sum(counts.values()) == run.trace.n_jobs
    applied = set(np.flatnonzero(jobs.fate == JobStatus.APPLIED).tolist())
    assert set(run.trace.contributions.job.tolist()) == applied
    # A worker computes one job at a time, in the order of their assignment.
    for worker in range(problem.n_workers):
        own = (jobs.worker == worker) & np.isin(jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
        start_times, ends = jobs.start_time[own], jobs.arrival_time[own]
        assert (jobs.assign_time[own] <= start_times).all()
        assert (start_times <= ends).all()
        assert (np.diff(ends) >= 0).all()
        if isinstance(workers, ag.Virtual):
            assert (start_times[1:] >= ends[:-1]).all()
        else:  # a real worker starts its next job before the server stamps the last one's arrival
            assert (np.diff(start_times) >= 0.99 * GRADIENT_SECONDS).all()
    with tempfile.TemporaryDirectory() as folder:  # loading validates the tables
        assert ag.Trace.load(run.trace.save(f"{folder}/trace")).equals(run.trace)
    healthy = Faulty(dim=problem.dim)
    replayed = ag.replay(run.trace, healthy, 0.1, x0=start, evaluations=1)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    return run, counts


@pytest.mark.on_ray
@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.label)
def test_run_replays_exactly(method, kind):
    run, counts = train(Faulty(), method, kind(), steps=40, seed=3)
    assert run.status == StopReason.STEPS
    assert counts[JobStatus.LOST] == 0
    assert run.failures == []


FEEDBACK = "top-k:k=1,feedback=true"
STATEFUL_RECIPES = [
    f"pure+{FEEDBACK}",
    f"m-sync:m=1,concurrency=2+local-steps:n=2,optimizer=adam+{FEEDBACK}",
    f"random+{FEEDBACK}",
    f"ringmaster:max_delay=1,stop_stale=true+{FEEDBACK}",
    f"rennala:batch=4,stop_stale=true+{FEEDBACK}",
    f"shuffled:wait=2+local-steps:n=3,stepsize=0.05+{FEEDBACK}",
    "pure+local-steps:n=1/2/3,stepsize=0.05+rand-k:k=2",
]


@pytest.mark.parametrize("recipe", STATEFUL_RECIPES)
def test_stateful_encoders_and_local_steps_replay_exactly(recipe, kind):
    """Failed and rejected gradients leave the encoder state unchanged."""
    # Several faults, because a method may cancel a job before it fails.
    error_line = {(worker, draw): "nan" for worker in range(3) for draw in (3, 7, 11)}
    run, counts = train(Faulty({**error_line, (0, 4): "raise"}), recipe, kind(), steps=60, seed=3)
    assert run.status == StopReason.STEPS
    assert counts[JobStatus.LOST] > 0
    assert not run.trace.jobs.fresh.any()


class DiesOnce(Faulty):
    """Worker 1 dies in the first job with draw >= 3 that it starts."""

    def __init__(self):
        super().__init__()
        self.died = []

    def __deepcopy__(self, memo):
        return self

    def gradient(self, x, worker, draw=0, rng=None):
        """x plus noise."""
        if worker == 1 and draw >= 3 and not self.died:
            self.died.append(draw)
            raise Death
        return super().gradient(x, worker, draw, rng)


@pytest.mark.parametrize("recipe", STATEFUL_RECIPES[:4])
def test_dead_actor_resets_encoder_state(recipe, fake):
    """Its next accepted job is marked as fresh."""
    problem = DiesOnce()
    run, _ = train(
        problem, recipe, ag.Ray(), until_time=60.0, seed=3,
        on_arrival=interrupt_when(
            lambda job: job.worker == 1 and job.draw > (problem.died or [99])[0] + 1
        ),
    )  # fmt: skip
    assert run.status == StopReason.INTERRUPTED
    jobs = run.trace.jobs
    delivered = (jobs.worker == 1) & np.isin(jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
    later = np.flatnonzero(delivered & (jobs.draw > problem.died[0]))
    assert np.flatnonzero(jobs.fresh).tolist() == later[:1].tolist()


def test_abandoned_thread_resets_encoder_state():
    run, counts = train(
        Faulty({(2, 8): "hang"}), STATEFUL_RECIPES[0],
        ag.Threads(timeout_factor=1.0, min_timeout=1.0),
        until_time=60.0,
        on_arrival=interrupt_when(lambda job: (job.worker, job.draw) == (2, 10)),
    )  # fmt: skip
    assert counts[JobStatus.LOST] == 1
    assert run.trace.jobs.worker[run.trace.jobs.fresh == 1].tolist() == [2]


@pytest.mark.parametrize("recipe", STATEFUL_RECIPES[:5])
def test_resume_restores_encoder_state(recipe, real, tmp_path):
    """Also from a mid-run checkpoint, when workers had started later jobs."""
    checkpoints = ag.Checkpoints(tmp_path / "kept", steps=5)
    for steps in (30, 60):
        run, _ = train(
            Faulty(), recipe, real(), steps=steps, checkpoints=checkpoints, resume=steps > 30
        )
        assert not run.trace.jobs.fresh.any()
        shutil.rmtree(list_checkpoints(tmp_path / "kept")[-1])


def test_missing_encoder_state_resets_on_resume(fake, tmp_path, monkeypatch):
    """The first job of each worker after the resume is marked as fresh."""
    monkeypatch.setattr(
        "asgrad.training.workers.ray.worker.RayWorker.encoder_state", lambda worker: None
    )
    checkpoints = ag.Checkpoints(tmp_path / "kept")
    before, _ = train(Faulty(), STATEFUL_RECIPES[0], ag.Ray(), steps=30, checkpoints=checkpoints)
    assert not before.trace.jobs.fresh.any()
    run, _ = train(
        Faulty(), STATEFUL_RECIPES[0], ag.Ray(), steps=90, checkpoints=checkpoints, resume=True
    )
    jobs = run.trace.jobs
    delivered = (jobs.fate == JobStatus.APPLIED) & (
        jobs.arrival_time > before.trace.header.end_time
    )
    assert delivered.sum() == 60
    first = [np.flatnonzero(delivered & (jobs.worker == worker))[:1] for worker in range(3)]
    assert np.flatnonzero(jobs.fresh).tolist() == sorted(np.concatenate(first).tolist())


@pytest.mark.parametrize(
    ("encoder", "dtype", "n_bytes"),
    [
        (ag.encoders.RandK(k=7), "float64", 7 * 12),
        (ag.encoders.RandK(k=7), "float32", 7 * 8),
        (ag.encoders.Sign(feedback=True), "float32", 4 + 60_000 // 8),
        (ag.encoders.Quantize(4, feedback=True), "float64", 59 * 16 + 60_000 // 2),
        (ag.encoders.Natural(), "float32", 60_000 // 32 * 9 * 4),
    ],
    ids=str,
)
def test_only_compressed_payloads_are_sent(encoder, dtype, n_bytes, fake, monkeypatch):
    lengths, taken = [], type(encoder).unpack
    monkeypatch.setattr(
        type(encoder), "unpack",
        lambda self, code, *how: lengths.append(len(code)) or taken(self, code, *how),
    )  # fmt: skip
    problem = Faulty(dim=60_000)
    recipe = ag.Recipe(ag.methods.Pure(), encoder=encoder)
    run = ag.train(problem, recipe, 0.1, workers=ag.Ray(), steps=20, dtype=dtype)
    assert len(lengths) >= 20
    assert set(lengths) == {n_bytes}
    replayed = ag.replay(run.trace, Faulty(dim=60_000), 0.1, dtype=dtype, evaluations=0)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)


def test_run_on_ray_tells_messages_from_the_computation(fake, monkeypatch, tmp_path):
    compute = WorkerActor.compute

    def delay_reply(self, *arguments):
        reply = compute(self, *arguments)
        time.sleep(0.02)
        return reply

    monkeypatch.setattr(WorkerActor, "compute", delay_reply)
    trace = ag.train(Faulty(), "sync", 0.1, workers=ag.Ray(), steps=5).trace
    jobs, done = trace.jobs, trace.jobs.delivered
    computing = (jobs.finish_time - jobs.start_time)[done]
    sending = (jobs.arrival_time - jobs.finish_time)[done]
    assert computing.min() >= GRADIENT_SECONDS
    assert sending.min() >= 0.02
    times, n = trace.save(tmp_path / "run"), trace.n_workers
    end = ag.simulate("sync+accumulation:n=50", times, n_workers=n, steps=1).step_times[0]
    assert 50 * GRADIENT_SECONDS + 0.02 <= end <= 50 * computing.max() + sending.max() + 1e-9


class UnreachablePool(shared_memory.SlotPool):
    """A slot pool that appears to be on another machine."""

    def __init__(self, dim, dtype):
        super().__init__(dim, dtype)
        self.address = self.address._replace(machine="another")


LARGE = [*METHODS, ag.methods.Rennala(batch=90)]  # the last exceeds the slot limit
CASES = [("fake", method, reached) for method in LARGE for reached in (True, False)] + [
    ("real_ray", ag.methods.Shuffled(wait=2), True),
    pytest.param("real_ray", ag.methods.Ringleader(), False, marks=pytest.mark.soak),
]


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="memory is shared on Linux only")
@pytest.mark.parametrize(("ray_in_use", "method", "reached"), CASES)
def test_large_gradients_stay_valid_while_in_use(ray_in_use, method, reached, request):
    """Covers both shared memory and the object store."""
    request.getfixturevalue(ray_in_use)
    if not reached:
        request.getfixturevalue("monkeypatch").setattr(
            asgrad.training.workers.ray.session, "SlotPool", UnreachablePool
        )
    opened, seen = [], set()

    def callback(job):
        seen.update(worker.slots is not None for worker in opened[0]._workers)

    problem = Faulty({(1, 3): "nan", (2, 4): "raise", (0, 4): "die"}, dim=15_000)
    steps = 5 if method.label == "rennala:batch=90" else 40  # more gradients than slots
    run, counts = train(
        problem,
        method,
        ag.Ray(wait_timeout=WAIT_TIMEOUT),
        steps=steps,
        seed=3,
        on_open=opened.append,
        on_arrival=callback,
    )
    assert run.status == StopReason.STEPS
    assert reached in seen
    assert not (seen - {reached, False})  # also False during a restart
    assert counts[JobStatus.LOST] >= 1


@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_compiled_problem_replays_exactly(kind, dtype):
    problem = ag.problems.Softmax(
        "digits", n_workers=3, split="label", batch=16, regularization=0.01
    )
    recipe = "pure+clip:0.2+delay-compensation:0.5,decay=0.9"
    run = ag.train(problem, recipe, 0.1, workers=kind(), steps=30, dtype=dtype)
    replayed = ag.replay(run.trace, problem, 0.1, dtype=dtype, evaluations=1)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    rest = "delay-compensation:0.5,decay=0.9"
    unclipped = ag.replay(run.trace, problem, 0.1, dtype=dtype, evaluations=1, recipe=rest)
    assert (unclipped.models[:, 0] != run.model).any()


def test_large_model_replays_exactly(kind):
    run, counts = train(Faulty(dim=150_000), ag.methods.Pure(), kind(), steps=30)
    assert run.status == StopReason.STEPS
    assert counts[JobStatus.APPLIED] == 30


def test_worker_error_loses_only_its_job(kind):
    faults = {(1, 3): "raise", (1, 5): "raise", (0, 7): "nan"}
    run, _ = train(Faulty(faults), ag.methods.Sync(), kind(), steps=20)
    assert run.status == StopReason.STEPS
    jobs = run.trace.jobs
    lost = jobs.fate == JobStatus.LOST
    pairs = zip(jobs.worker[lost].tolist(), jobs.draw[lost].tolist(), strict=True)
    assert sorted(pairs) == sorted(faults)
    assert run.n_nonfinite == 1
    for draw in (3, 5):
        assert f"worker 1, draw {draw}: RuntimeError: out of memory" in run.failures
    assert (jobs.worker == 1).sum() > 8


class IntermittentlyFaulty(Faulty):
    """Every third gradient raises, starting with the first."""

    def gradient(self, x, worker, draw=0, rng=None):
        if draw % 3 == 0:
            raise OSError("image file is truncated")
        return super().gradient(x, worker, draw, rng)


def test_intermittent_failures_keep_worker(kind):
    run, counts = train(IntermittentlyFaulty(), ag.methods.Sync(), kind(restarts=1), steps=10)
    assert run.status == StopReason.STEPS
    assert counts[JobStatus.LOST] >= 3 * 5


class Broken(Faulty):
    """Every gradient raises."""

    def gradient(self, x, worker, draw=0, rng=None):
        raise RuntimeError("no such column")


def test_persistent_error_fails_before_start(kind):
    with pytest.raises((RuntimeError, ag.AsgradError), match="no such column") as caught:
        train(Broken(), ag.methods.Pure(), kind(restarts=0), steps=5)
    if isinstance(kind(), ag.Ray):
        assert str(caught.value) == "Ray: no worker could start: RuntimeError: no such column"


def test_dead_worker_is_restarted(real):
    if real is ag.Threads:
        pytest.skip("a thread cannot be killed")
    problem = Faulty({(1, 3): "die", (2, 4): "die"})
    arrived = [0, 0, 0]

    def all_are_back(job):
        arrived[job.worker] += 1
        return min(arrived) == 12

    run, _ = train(
        problem, ag.methods.Pure(), real(), until_time=60.0, on_arrival=interrupt_when(all_are_back)
    )
    jobs = run.trace.jobs
    lost = jobs.fate == JobStatus.LOST
    pairs = set(zip(jobs.worker[lost].tolist(), jobs.draw[lost].tolist(), strict=True))
    assert pairs == {(1, 3), (2, 4)}
    for worker in (1, 2):
        assert (jobs.worker[jobs.fate == JobStatus.APPLIED] == worker).sum() > 8


@pytest.mark.parametrize(
    "method",
    [ag.methods.Random(), ag.methods.Shuffled(), ag.methods.Minibatch()],
    ids=lambda method: method.label,
)
def test_jobs_of_offline_worker_are_reassigned(method, kind):
    problem = Faulty(always={2: "raise"})
    run, counts = train(problem, method, kind(restarts=1), steps=60)
    assert run.status == StopReason.STEPS
    assert counts[JobStatus.LOST] > 2
    concurrency = method.begin(3, 0).workers.size
    assert counts[JobStatus.IN_FLIGHT] <= concurrency


def test_worker_is_dropped_after_repeated_failures(kind):
    problem = Faulty(always={2: "raise"})

    def others_continued(account):
        n_arrived = min(count(account.arrived, worker) for worker in (0, 1))
        return count(account.given, 2, JobStatus.LOST) >= 2 and n_arrived >= 20

    run, counts = train(problem, ag.methods.Pure(), kind(restarts=1), until=others_continued)
    assert (run.status, run.missing_workers) == (StopReason.INTERRUPTED, [2])
    assert counts[JobStatus.LOST] == 2
    status = StopReason.TOO_FEW_WORKERS if kind().is_virtual else StopReason.STEPS
    run, counts = train(problem, ag.methods.Sync(), kind(restarts=2), steps=40)
    assert (run.status, run.missing_workers) == (status, [2])
    assert sum("out of memory" in failure for failure in run.failures) == 3
    run, _ = train(problem, ag.methods.Sync(), kind(restarts=0), steps=40)
    assert run.status == status


def test_hung_worker_is_replaced(real):
    problem = Faulty({(0, 8): "hang"})
    run, _ = train(problem, ag.methods.Sync(), real(timeout_factor=20.0, min_timeout=1.5), steps=20)
    assert run.status == StopReason.STEPS
    # On a busy machine, other jobs may also time out.
    assert any(text.startswith("worker 0, draw 8: no answer within") for text in run.failures)


def test_hung_threads_count_permanently():
    problem, limits = Faulty({(0, 1): "hang", (0, 4): "hang"}), {"first_deadline": 1.0}
    run, _ = train(problem, ag.methods.Sync(), ag.Threads(restarts=1, **limits), steps=20)
    assert (run.status, run.missing_workers) == (StopReason.STEPS, [0])
    assert np.count_nonzero(run.trace.jobs.delivered & (run.trace.jobs.worker == 0)) == 3


def test_first_deadline_applies_to_early_jobs(real):
    run, _ = train(Faulty({(2, 1): "hang"}), ag.methods.Sync(), real(first_deadline=1.5), steps=20)
    assert run.status == StopReason.STEPS
    assert "worker 2, draw 1: no answer within 1.5 s" in run.failures


@pytest.mark.parametrize(
    "method",
    [
        ag.methods.Ringmaster(max_delay=3, stop_stale=True),
        ag.methods.Rennala(batch=4, stop_stale=True),
    ],
    ids=lambda method: method.label,
)
def test_worker_hung_in_canceled_job_is_replaced(method, real):
    run, _ = train(
        Faulty({(1, 40): "hang long"}), method,
        real(min_timeout=0.5, timeout_factor=2.0, restarts=20),  # tolerate a busy machine
        until_time=100.0, on_arrival=interrupt_when(lambda job: job.worker == 1 and job.draw > 40),
    )  # fmt: skip
    jobs = run.trace.jobs
    assert jobs.fate[(jobs.worker == 1) & (jobs.draw == 40)] == JobStatus.CANCELLED
    assert run.status == StopReason.INTERRUPTED


def test_too_many_nonfinite_gradients_mean_divergence(kind):
    problem = Faulty(always=dict.fromkeys(range(3), "nan"))
    run, _ = train(problem, ag.methods.Pure(), kind(), steps=1000, max_nonfinite=5)
    assert run.status == StopReason.DIVERGED
    assert run.n_nonfinite == 6
    assert np.isfinite(run.model).all()


def test_slowdown_lengthens_jobs(real):
    def has_timings(account):
        return count(account.arrived, 2) >= 5 and count(account.arrived, 0) >= 50

    workers = real(slowdown=[1.0, 1.0, 20.0])
    problem = Faulty(always={0: 0.01, 2: 0.01})  # jobs must outlast the delays of a busy machine
    run, _ = train(problem, ag.methods.Pure(), workers, until=has_timings)
    took = run.trace.jobs.arrival_time - run.trace.jobs.start_time
    done = run.trace.jobs.fate == JobStatus.APPLIED
    slow = done & (run.trace.jobs.worker == 2)
    fast = done & (run.trace.jobs.worker == 0)
    assert run.status == StopReason.INTERRUPTED
    assert np.median(took[slow]) > 4 * np.median(took[fast])


def test_huge_slowdown_does_not_overflow(real):
    run, _ = train(Faulty(), "pure", real(slowdown=[1, 1, 1e308]), until_time=0.5)
    assert run.failures == []
    assert 2 not in run.trace.jobs.worker[run.trace.jobs.fate == JobStatus.APPLIED]


def test_interrupted_run_resumes(kind, tmp_path):
    pytest.importorskip("safetensors")
    checkpoints = ag.Checkpoints(tmp_path, steps=5)
    train(Faulty(), ag.methods.Shuffled(), kind(), steps=20, checkpoints=checkpoints)
    run, _ = train(
        Faulty(), ag.methods.Shuffled(), kind(), steps=45, checkpoints=checkpoints, resume=True
    )
    assert run.trace.n_steps == 45


def test_backend_is_reusable_while_old_job_runs(real):
    workers = real()

    def has_given_the_job(account):
        return count(account.given, 1) == 2 and len(account.arrived) >= 20

    run, _ = train(Faulty({(1, 1): "hang"}), ag.methods.Pure(), workers, until=has_given_the_job)
    assert run.status == StopReason.INTERRUPTED
    late = (run.trace.jobs.worker == 1) & (run.trace.jobs.draw == 1)
    assert run.trace.jobs.fate[late] == JobStatus.IN_FLIGHT
    run, _ = train(Faulty(dim=7), ag.methods.Sync(), workers, steps=20)
    assert run.status == StopReason.STEPS


def test_backend_serves_concurrent_runs(kind):
    workers, sessions, met = kind(), [], threading.Barrier(2, timeout=60.0)

    def opened(session):
        sessions.append(session)
        if len(sessions) <= 2:
            met.wait()  # both are open

    def train_with(dim):
        return train(Faulty(dim=dim), ag.methods.Sync(), workers, steps=20, on_open=opened)

    with ThreadPoolExecutor() as pool:
        runs = [run for run, _ in pool.map(train_with, (4, 7))]
    assert len({id(session) for session in sessions}) == 2
    assert [run.model.size for run in runs] == [4, 7]
    assert {run.status for run in runs} == {StopReason.STEPS}
    run, _ = train_with(5)
    assert run.status == StopReason.STEPS
    with pytest.raises(dataclasses.FrozenInstanceError):
        workers.restarts = 5


def test_on_open_error_ends_run_before_start(kind):

    def broken(session):
        raise RuntimeError("no such pid")

    arrived = []
    with pytest.raises(RuntimeError, match="no such pid"):
        train(
            Faulty(), ag.methods.Pure(), kind(), steps=5, on_open=broken, on_arrival=arrived.append
        )
    assert not arrived


def test_invalid_common_options_are_rejected(kind):
    with pytest.raises(ag.AsgradError, match="n_workers must match the problem's 3 workers, got 4"):
        ag.train(Faulty(), ag.methods.Pure(), 0.1, steps=5, workers=kind(n_workers=4))
    with pytest.raises(ag.AsgradError, match="n_workers must be an integer >= 1"):
        kind(n_workers=0)
    with pytest.raises(ag.AsgradError, match="restarts must be an integer >= 0"):
        kind(restarts=-1)


def test_invalid_timing_options_are_rejected(real):
    method = ag.methods.Pure()
    with pytest.raises(ag.AsgradError, match="one number for each of the 3"):
        ag.train(Faulty(), method, 0.1, steps=5, workers=real(slowdown=[1.0]))
    with pytest.raises(ag.AsgradError, match="slowdown must be >= 1"):
        ag.train(Faulty(), method, 0.1, steps=5, workers=real(slowdown=[0.5, 1, 1]))
    for name in ("timeout_factor", "min_timeout", "first_deadline"):
        with pytest.raises(ag.AsgradError, match=f"{name} must be finite and > 0"):
            real(**{name: 0})


@pytest.fixture
def fake(monkeypatch):
    module = FakeRay()
    monkeypatch.setitem(sys.modules, "ray", module)
    return module


def test_only_large_models_are_stored_once_per_step(fake):
    train(Faulty(), ag.methods.Sync(), ag.Ray(), steps=10)
    assert fake.n_puts == 1  # the problem
    train(Faulty(dim=150_000), ag.methods.Sync(), ag.Ray(), steps=10)
    assert fake.n_puts == 2 + 11


def test_last_run_stops_shared_ray(fake):
    opened, ended = threading.Event(), threading.Event()

    def first():
        train(Faulty(), ag.methods.Pure(), ag.Ray(), steps=5, on_open=lambda session: opened.set())
        ended.set()

    running = threading.Thread(target=first)

    def on_step(step, now):
        if step == 0:
            assert waiting.wait_for(ended.wait, 60.0)
            assert fake.is_initialized()

    def start_first(session):
        running.start()
        assert waiting.wait_for(opened.wait, 60.0)

    run, _ = train(
        Faulty(), ag.methods.Pure(), ag.Ray(), steps=5, on_open=start_first, on_step=on_step
    )
    running.join()
    assert run.status == StopReason.STEPS
    assert not fake.is_initialized()


def test_no_capacity_error_lists_resources(fake):
    fake.capacity = 0
    expected = r"no worker was ready within 0\.05 s: each requests .* or increase wait_timeout"
    with pytest.raises(ag.AsgradError, match=expected):
        train(Faulty(), ag.methods.Pure(), ag.Ray(wait_timeout=0.05), steps=10)
    assert not fake.is_initialized()  # the local instance is stopped


def test_partial_capacity_warns(fake):
    fake.capacity = 2
    with (
        pytest.warns(ag.errors.AsgradWarning, match="ended without worker"),
        pytest.warns(ag.errors.AsgradWarning, match=r"[12] of 3 workers were ready .* others"),
    ):
        train(Faulty(), ag.methods.Pure(), ag.Ray(wait_timeout=0.5), steps=10)


class HangsAtStart(Faulty):
    """Worker 1 hangs in its warm-up gradient, `n_hangs` times."""

    n_hangs, release = 0, threading.Event()

    def gradient(self, x, worker, draw=0, rng=None):
        # A released actor computes further warm-up gradients, possibly during the next test.
        thread = threading.current_thread()
        is_new_actor = thread.name == "fake-actor" and not hasattr(thread, "has_hung")
        if is_new_actor and worker == 1 and draw == 0 and HangsAtStart.n_hangs > 0:
            thread.has_hung = True
            HangsAtStart.n_hangs -= 1
            waiting.wait_for(HangsAtStart.release.wait, 20.0)
        return super().gradient(x, worker, draw, rng)


@pytest.fixture
def hanging(fake):
    """The fake Ray. Releases hung actors after the test."""
    HangsAtStart.release.clear()
    yield fake
    HangsAtStart.n_hangs = 0
    HangsAtStart.release.set()


@pytest.mark.parametrize("wait_timeout", [20.0, 0.5])
def test_actor_hung_at_start_is_replaced(wait_timeout, hanging):
    HangsAtStart.n_hangs = 2
    workers = ag.Ray(wait_timeout=wait_timeout, start_deadline=1.0)
    run, _ = train(HangsAtStart(), ag.methods.Sync(), workers, steps=20, until_time=60.0)
    assert run.status == StopReason.STEPS
    assert len(hanging.actors) == 3 + 2


def test_actor_always_hung_at_start_is_dropped(hanging):
    HangsAtStart.n_hangs = 10**9
    options = {"start_deadline": 0.5, "restarts": 1}
    workers = ag.Ray(wait_timeout=0.3, **options)
    run, _ = train(HangsAtStart(), ag.methods.Sync(), workers, steps=20, until_time=60.0)
    assert (run.status, run.missing_workers) == (StopReason.STEPS, [1])
    assert len(hanging.actors) == 4
    all_hang = HangsAtStart()
    all_hang.n_workers = 2
    all_hang.gradient = lambda x, worker, *_: HangsAtStart.gradient(all_hang, x, 1, 0)
    with pytest.raises(ag.AsgradError, match=r"no worker could start: not ready within 0\.5 s"):
        ag.train(
            all_hang, ag.methods.Pure(), 0.1, workers=ag.Ray(wait_timeout=20.0, **options), steps=5
        )


def test_slow_first_gradient_extends_wait(fake, monkeypatch):
    warned, expected = threading.Event(), []

    class Loads(Faulty):
        def gradient(self, x, worker, draw=0, rng=None):
            assert waiting.wait_for(warned.wait, 60.0)
            return super().gradient(x, worker, draw, rng)

    monkeypatch.setattr(
        asgrad.training.workers.ray.session,
        "warn",
        lambda text: (expected.append(text), warned.set()),
    )
    run = ag.train(Loads(), ag.methods.Pure(), 0.1, workers=ag.Ray(wait_timeout=0.5), steps=5)
    assert run.status == StopReason.STEPS
    assert "no worker is ready after 0.5 s, but some are still loading data" in expected[0]


def test_start_deadline_excludes_wait_for_capacity(fake):
    fake.capacity = 2
    workers = ag.Ray(wait_timeout=0.5, start_deadline=1.0, restarts=0)

    def comes_at_last(job):
        if job.arrival_time > 1.6:  # timeouts are checked every 0.5 s
            fake.capacity = 3
        return job.worker == 2

    run, _ = train(
        Faulty(),
        ag.methods.Pure(),
        workers,
        until_time=60.0,
        on_arrival=interrupt_when(comes_at_last),
    )
    assert run.status == StopReason.INTERRUPTED
    assert len(fake.actors) == 3


def test_actor_of_dropped_worker_is_killed(fake):
    running = []

    def has_failed_twice(account):
        running[:] = [not actor.dead for actor in fake.actors]
        return count(account.given, 1, JobStatus.LOST) >= 2

    problem = Faulty(always={1: "raise"})
    run, _ = train(problem, ag.methods.Pure(), ag.Ray(restarts=1), until=has_failed_twice)
    assert run.status == StopReason.INTERRUPTED
    assert running == [True, False, True]


@pytest.mark.parametrize("method", [ag.methods.Pure(), ag.methods.Random(), ag.methods.Sync()])
def test_late_workers_join(method, fake):
    fake.capacity, delivered = 2, set()

    def all_delivered(job):
        fake.capacity = 3
        delivered.add(job.worker)
        return delivered == {0, 1, 2}

    run, counts = train(
        Faulty(),
        method,
        ag.Ray(wait_timeout=1.0),
        until_time=60.0,
        on_arrival=interrupt_when(all_delivered),
    )
    assert run.status == StopReason.INTERRUPTED
    jobs = run.trace.jobs
    workers = [
        int((jobs.worker[jobs.fate == JobStatus.APPLIED] == worker).sum()) for worker in range(3)
    ]
    assert min(workers) > 0
    assert counts[JobStatus.LOST] >= 1


def test_stalled_run_waits_for_departed_worker(fake):
    sessions, timers = [], []

    def leave(step, now):
        if step == 10:
            sessions[-1].leave(1)
            timers.append(threading.Timer(0.5, sessions[-1].join, [1]))
            timers[0].start()

    run, counts = train(
        Faulty(), ag.methods.Sync(), ag.Ray(wait_timeout=20.0), steps=30, on_open=sessions.append,
        on_step=leave,
    )  # fmt: skip
    assert run.status == StopReason.STEPS
    assert counts[JobStatus.LOST] <= 1
    run, _ = train(
        Faulty(), ag.methods.Sync(), ag.Ray(wait_timeout=0.3), steps=30, on_open=sessions.append,
        on_step=lambda step, now: step == 10 and sessions[-1].leave(1),
    )  # fmt: skip
    assert (run.status, run.missing_workers) == (StopReason.STEPS, [1])


def test_wait_for_capacity_is_bounded(fake):
    fake.capacity = 2
    run, _ = train(Faulty(), ag.methods.Sync(), ag.Ray(wait_timeout=0.5), steps=20)
    assert (run.status, len(run.missing_workers)) == (StopReason.STEPS, 1)


def test_unused_model_versions_are_freed(fake):
    alive, n_alive = weakref.WeakSet(), []
    put = fake.put

    def tracking_put(value):
        ref = put(value)
        if isinstance(value, np.ndarray):
            alive.add(ref)
        return ref

    fake.put = tracking_put
    train(
        Faulty(dim=150_000), ag.methods.Pure(), ag.Ray(), steps=40,
        on_step=lambda step, now: n_alive.append(len(alive)),
    )  # fmt: skip
    assert fake.n_puts > 20
    assert max(n_alive) <= 3 + 2


class Ordered(Faulty):
    """The jobs of draw 1 finish one at a time, in the order of `turns`."""

    def __init__(self, turns):
        super().__init__()
        self.turns = turns

    def __deepcopy__(self, memo):
        return self

    def gradient(self, x, worker, draw=0, rng=None):
        """x."""
        while draw == 1 and self.turns[0] != worker:
            time.sleep(0.001)
        if draw == 1:
            time.sleep(0.05)
            self.turns.pop(0)
        return x


def test_pending_results_keep_arrival_order(fake):
    problem, clock, ended = Ordered([2, 0, 1]), Stopwatch(0.0), threading.Event()
    session = ag.Ray().open(RunContext(problem, 1, "float64", 0, clock, lambda events: None, ended))
    try:
        jobs = [Job(row, row, 0, 1, 0.0) for row in range(3)]
        for job in jobs:
            assert session.submit(job, np.ones((4, 1)))
        while session._calls.qsize() < len(jobs):
            time.sleep(0.01)
        arrivals = session.wait(0.0)
        assert [arrival.job.worker for arrival in arrivals] == [2, 0, 1]
    finally:
        session.close()


def test_workers_leave_and_join(fake):
    sessions, joined_at = [], []

    def change(step, now):
        if step == 20:
            sessions[0].leave(1)
        if step == 60:
            sessions[0].join(1)
            joined_at.append(now)

    run, counts = train(
        Faulty(), ag.methods.Pure(), ag.Ray(), until_time=60.0, on_open=sessions.append,
        on_step=change,
        on_arrival=interrupt_when(
            lambda job: job.worker == 1 and job.start_time > (joined_at or [60.0])[0]
        ),
    )  # fmt: skip
    assert counts[JobStatus.LOST] == 1
    jobs, times = run.trace.jobs, run.trace.step_times
    own = jobs.assign_time[jobs.worker == 1]
    # Earlier arrivals, at most one per worker, are processed before it leaves.
    assert not ((own > times[24]) & (own < times[60])).any()
    assert (own > times[60]).any()
    with pytest.raises(ag.AsgradError, match="require a run in progress"):
        sessions[0].leave(1)


@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_checkpoint_includes_pending_large_gradients(dtype, fake, tmp_path):
    pytest.importorskip("safetensors")
    checkpoints = ag.Checkpoints(tmp_path / "kept")
    options = {
        "x0": np.ones(30_001),
        "dtype": dtype,
        "workers": ag.Ray(),
        "checkpoints": checkpoints,
    }
    problem, method = Faulty(dim=30_001), ag.methods.Rennala(batch=5)
    ag.train(problem, method, 0.1, jobs=33, **options)
    run = ag.train(problem, method, 0.1, steps=12, resume=True, **options)
    assert run.trace.n_steps == 12
    replayed = ag.replay(run.trace, problem, 0.1, x0=np.ones(30_001), evaluations=1, dtype=dtype)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"cpus": [1.0, 2.0]}, "cpus must hold one value for each of the 3 workers, got 2"),
        ({"gpus": -1}, "gpus must be finite and >= 0"),
        ({"resources": [{"a100": 1}]}, "resources must hold one value for each of the 3"),
        ({"resources": "a100"}, "resources must map names to amounts, for instance"),
        ({"resources": {"a100": "one"}}, "a100 must be a number, got 'one'"),
        ({"cpus": "2"}, "cpus must be a number, got '2'"),
        ({"strategy": "PACK"}, "unknown strategy 'PACK'"),
        ({"wait_timeout": 0}, "wait_timeout must be finite and > 0"),
    ],
)
def test_invalid_ray_options_are_rejected(options, expected, fake):
    with pytest.raises(ag.AsgradError, match=expected):
        ag.train(Faulty(), ag.methods.Pure(), 0.1, steps=5, workers=ag.Ray(**options))


def test_unreachable_address_fails_before_ray_init(fake):
    with socket.socket() as taken:  # bound but not listening
        taken.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(ag.AsgradError, match=f"no cluster at {address}: .*ray start --head"):
            train(Faulty(), ag.methods.Pure(), ag.Ray(address=address), steps=5)
    assert not fake.is_initialized()


def test_authentication_error_mentions_token(fake, monkeypatch, error_line):

    class AuthenticationError(Exception):
        """Mimics Ray's own exception type."""

    def init(**options):
        raise AuthenticationError("no token found.\nRead the documentation.")

    monkeypatch.setattr(fake, "init", init)
    workers = ag.Ray(address="auto")
    text = error_line(lambda: ag.train(Faulty(), ag.methods.Pure(), 0.1, workers=workers, steps=5))
    assert "Ray: the token for the cluster at auto is wrong or missing." in text
    assert "RAY_AUTH_MODE=token" in text
    assert "If the cluster has none, set RAY_AUTH_MODE=disabled." in text


def test_startup_error_is_one_line(fake, monkeypatch, error_line):

    def init(**options):
        raise Exception("The current node timed out during startup.\nSome of the raylet failed.")

    monkeypatch.setattr(fake, "init", init)
    text = error_line(lambda: ag.train(Faulty(), "pure", 0.1, workers=ag.Ray(), steps=5))
    assert "could not start a local instance: Exception: The current node timed out" in text


def test_unpicklable_problem_error_names_attribute(fake, monkeypatch):
    stored = fake.put

    def put(value):
        try:
            return stored(pickle.loads(pickle.dumps(value)))
        except TypeError as error:
            raise TypeError("Could not serialize\na long list") from error

    monkeypatch.setattr(fake, "put", put)
    problem = Faulty()
    problem.rows = SimpleNamespace(names=["a"], _file=SimpleNamespace(lock=threading.Lock()))
    expected = r"cannot be sent .*TypeError: cannot pickle .*, in attribute rows\.file\.lock\. Make"
    with pytest.raises(ag.AsgradError, match=expected):
        train(problem, ag.methods.Pure(), ag.Ray(), steps=5)
    assert not fake.is_initialized()


def test_actor_options_match_settings(fake, monkeypatch):
    requested = []
    remote = fake.remote

    def recording(cls):
        actor_class = remote(cls)
        actor_class.options = lambda **options: requested.append(options) or actor_class
        return actor_class

    monkeypatch.setattr(fake, "remote", recording, raising=False)
    workers = ag.Ray(cpus=2, gpus=[1, 0.5, 0], resources={"a100": 1}, strategy="SPREAD")
    train(Faulty(), ag.methods.Pure(), workers, steps=5)
    assert [options["num_gpus"] for options in requested] == [1, 0.5, 0]
    assert all(options["num_cpus"] == 2 for options in requested)
    assert all(options["resources"] == {"a100": 1} for options in requested)
    assert all(options["scheduling_strategy"] == "SPREAD" for options in requested)
    assert all(options["max_restarts"] == options["max_task_retries"] == 0 for options in requested)


def test_missing_ray_error_gives_install_command(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(ag.AsgradError, match=r'pip install "ray>=2\.61"'):
        ag.train(Faulty(), ag.methods.Pure(), 0.1, steps=5, workers=ag.Ray())


class Hinted(ag.Learner):
    """Its answer has a further array."""

    sent = ("hint",)

    def compute(self, job):
        y = job.train(job.y, job.early)
        job.y = job.train((y + job.x) / 2 + job.hint, job.work - job.early)
        job.send(job.x - job.y)

    def direction(self, server, total):
        server.hint = 0.1 * total
        return total


@pytest.mark.parametrize(
    ("recipe", "down", "up"),
    [
        ("streaming-diloco", 16, 16),
        ("streaming-diloco+int8+download:int2z", 1, 4),
        ("diloco+download:int2z", 2, 32),
        ("pure+bf16+download", 3 * 8, 16),
        ((Hinted(n=2, overlap=1), "download"), 8 + 32, 32),
    ],
    ids=str,
)
def test_ray_sends_the_simulated_bits_per_parameter(fake, monkeypatch, recipe, down, up):
    compute, sizes = WorkerActor.compute, []

    def count_bytes(self, *arguments):
        reply = compute(self, *arguments)
        sizes.append([len(pickle.dumps(each)) for each in (arguments, reply)])
        return reply

    monkeypatch.setattr(WorkerActor, "compute", count_bytes)
    problem = ag.problems.Tridiagonal(16 * 1024, n_workers=3)
    run = ag.train(problem, recipe, 0.1, workers=ag.Ray(), steps=24, dtype="float32")
    bits = 8 * np.mean(sizes[-12:], axis=0) / problem.dim
    assert (bits < 1.2 * np.array([down, up])).all()
    replayed = ag.replay(run.trace, problem, 0.1, dtype="float32", evaluations=0)
    np.testing.assert_array_equal(run.model, replayed.models[:, 0])


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "recipe",
    [
        "decoupled+int8+download",
        "streaming-diloco:local_steps=4+int8+download",
        ("m-sync:m=2", Hinted(n=3, overlap=2, optimizer="adam"), "download"),
    ],
    ids=["decoupled", "streaming", "canceled"],
)
def test_learners_overlap_and_replay_after_failures(real, recipe, tmp_path):
    if real is ag.Threads:
        faults = {(1, draw): "raise" for draw in (6, 7, 8)}
    else:
        faults = {(1, draw): "die" for draw in (6, 7, 8)}
    problem, checkpoints = Faulty(faults, always={2: 0.004}), ag.Checkpoints(tmp_path / "run")
    for steps in (12, 20):
        options = {"steps": steps, "checkpoints": checkpoints, "resume": steps > 12}
        run = ag.train(problem, recipe, 0.5, workers=real(restarts=9), **options)
    assert run.trace.n_steps >= 20
    assert run.trace.jobs.early.any()
    replayed = ag.replay(run.trace, Faulty(), 0.5, evaluations=0)
    np.testing.assert_array_equal(run.model, replayed.models[:, 0])
    if not isinstance(recipe, tuple):  # canceled jobs hide their times
        run.trace.save(tmp_path / "trace")
        times = ag.times.FromRun(str(tmp_path / "trace")).measured()
        assert np.median(times[2]) >= 0.005


@pytest.mark.long
def test_ray_workers_deliver_compressed_fragments(real_ray):
    problem = ag.problems.Quadratic(np.linspace(0.1, 1.0, 12), n_workers=2, noise=0.3)
    recipe, workers = "streaming-diloco+int8+download", ag.Ray(wait_timeout=600)
    run = ag.train(problem, recipe, 0.5, workers=workers, steps=5)
    np.testing.assert_array_equal(run.model, ag.replay(run.trace, problem, 0.5).models[:, 0])
