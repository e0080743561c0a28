"""Encoder state, which only delivered gradients update, in order of delivery."""

from __future__ import annotations

import math
import shutil

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay.buffers import estimate_buffer_bytes
from asgrad.engine.replay.plan import ENCODER_ONLY, plan_replay
from asgrad.kernels.random import Purpose, stream_key
from asgrad.trace import JobStatus
from asgrad.training.checkpoint import list_checkpoints
from asgrad.training.workers.base import Job
from asgrad.training.workers.computation import Computation
from asgrad.training.workers.encoder_state import JobHistory
from support.server_methods import SERVER_METHODS

pytestmark = pytest.mark.slow

N, DIM, SEED = 3, 8, 2
RECIPES = [*SERVER_METHODS, "rennala:batch=5", "rennala:batch=2,stop_stale=true",
           "ringmaster:max_delay=1", "ringmaster:max_delay=1,stop_stale=true",
           "malenia:batch=4,stop_stale=true", "ace:wait=false",
           "rennala+polynomial", "pure+koloskova:stale=drop,concurrency=1",
           "buffered:size=2+delay-compensation:decay=0.9"]  # fmt: skip
ENCODERS = [
    "top-k:k=2,feedback=true",
    "rand-k:k=3,feedback=true",
    "top-k:k=2",
    "rand-k:k=2",
    "power-sgd:feedback=true",
]


def quadratic() -> ag.Problem:
    """Return a noisy 8-dimensional quadratic with non-IID workers."""
    return ag.problems.Quadratic(
        np.linspace(0.1, 1.0, DIM), n_workers=N, heterogeneity=1.0, noise=0.2
    )


@pytest.mark.long
@pytest.mark.parametrize("encoder", ENCODERS)
@pytest.mark.parametrize("recipe", RECIPES)
def test_virtual_run_matches_replay(recipe, encoder):
    """Dropped gradients update the state and cancelled ones do not, also with tied times."""
    problem, text = quadratic(), f"{recipe}+{encoder}"
    for times in ("normal", "linear"):
        run = ag.train(problem, text, 0.05, workers=ag.Virtual(times), steps=40, seed=SEED,
                       evaluate_every=None)  # fmt: skip
        trace = ag.simulate(text, times, n_workers=N, steps=40, seed=SEED)
        assert run.trace.equals(trace)
        again = ag.replay(trace, problem, [0.01, 0.05], evaluations=0)
        np.testing.assert_array_equal(again.models[:, 1], run.model)


@pytest.mark.parametrize(
    "recipe",
    [
        "pure",
        "rennala:batch=4",
        "ringmaster:max_delay=1",
        "ringmaster:max_delay=1,stop_stale=true",
        "random",
        "malenia",
    ],
)
def test_error_feedback_matches_reference(recipe):
    """a = g + e, c = Top2(a) and e = a − c, over all delivered gradients."""
    problem, gamma = quadratic(), 0.1
    text = f"{recipe}+top-k:k=2,feedback=true"
    trace = ag.simulate(text, "normal", n_workers=N, steps=50, seed=SEED)
    jobs, rows = trace.jobs, trace.contributions
    key = stream_key(SEED, Purpose.GRADIENT)
    delivered = np.isin(jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
    order = [np.flatnonzero(delivered & (jobs.worker == worker)).tolist() for worker in range(N)]
    if recipe in ("rennala:batch=4", "ringmaster:max_delay=1", "malenia"):
        assert (jobs.fate == JobStatus.DROPPED).any()
    errors, codes, models = [np.zeros(DIM) for _ in range(N)], {}, [problem.x0]

    def code(job: int) -> np.ndarray:
        worker = int(jobs.worker[job])
        while job not in codes:  # first encode the worker's earlier gradients
            turn = order[worker].pop(0)
            read = models[jobs.read_step[turn]]
            a = errors[worker] + problem.gradient(read, worker, int(jobs.draw[turn]), key=key)
            c = np.zeros(DIM)
            indices = np.argsort(-abs(a), kind="stable")[:2]
            c[indices] = a[indices]
            codes[turn], errors[worker] = c, a - c
        return codes[job]

    for step in range(trace.n_steps):
        used = (rows.first_step <= step) & (step < rows.end_step)
        total = sum(w * code(job) for job, w in zip(rows.job[used], rows.weight[used], strict=True))
        models.append(models[-1] - gamma * total)
    result = ag.replay(trace, problem, gamma, evaluations=0).models[:, 0]
    np.testing.assert_allclose(result, models[-1], rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize(
    "recipe",
    ["pure", "rennala:batch=2,stop_stale=true", "ringmaster:max_delay=1,stop_stale=true", "random"],
)
def test_threaded_run_replays_bitwise(recipe):
    """A worker may start its next job before the server has handled the previous one."""
    problem = quadratic()
    run = ag.train(problem, f"{recipe}+top-k:k=2,feedback=true", 0.05, steps=400,
                   evaluate_every=None)  # fmt: skip
    assert not run.trace.jobs.fresh.any()
    again = ag.replay(run.trace, problem, 0.05, evaluations=0)
    np.testing.assert_array_equal(again.models[:, 0], run.model)


@pytest.mark.parametrize(
    "method", ["pure", "ringmaster:max_delay=1,stop_stale=true", "rennala:batch=4", "sync"]
)
def test_state_survives_resume(method, tmp_path):
    """Includes mid-run checkpoints, taken while workers were on later jobs."""
    pytest.importorskip("safetensors")
    problem, text = quadratic(), f"{method}+top-k:k=1,feedback=true"
    checkpoints = ag.Checkpoints(tmp_path, steps=7)
    for steps in (30, 60, 90, 120):
        run = ag.train(problem, text, 0.05, steps=steps, checkpoints=checkpoints, resume=steps > 30)
        again = ag.replay(run.trace, problem, 0.05)
        np.testing.assert_array_equal(again.models[:, 0], run.model)
        *_, before, last = list_checkpoints(tmp_path)
        assert before.is_dir()
        shutil.rmtree(last)
    assert not run.trace.jobs.fresh.any()


class Failing(ag.Problem):
    """A problem whose gradient raises or is not finite for some draws."""

    n_workers, dim = N, DIM

    def gradient(self, x, worker, draw=0, rng=None):
        if draw % 7 == 3:
            raise RuntimeError("no")
        result = x - worker + 0.1 * np.sin(np.arange(DIM) * (draw + 1))
        return result * (np.inf if draw % 11 == 5 else 1.0)

    def loss(self, x):
        return float(x @ x)

    def full_gradient(self, x):
        return 2 * x


@pytest.mark.parametrize("workers", [ag.Virtual("normal", restarts=99), ag.Threads(restarts=99)],
                         ids=["virtual", "threads"])  # fmt: skip
def test_failed_job_leaves_state_unchanged(workers):
    problem = Failing()
    run = ag.train(problem, "random+top-k:k=2,feedback=true", 0.05, steps=80, workers=workers,
                   max_nonfinite=99)  # fmt: skip
    assert (run.trace.jobs.fate == JobStatus.LOST).any()
    assert not run.trace.jobs.fresh.any()
    again = ag.replay(run.trace, problem, 0.05)
    np.testing.assert_array_equal(again.models[:, 0], run.model)


class Identity(Failing):
    """The gradient is x."""

    n_workers, dim = 1, 2

    def gradient(self, x, worker, draw=0, rng=None):
        return x


def make_job(draw: int) -> Job:
    """Return a job of worker 0."""
    return Job(draw, 0, 0, draw, 0.0)


def test_cancelled_jobs_are_rolled_back():
    """Draw 0 is delivered, draws 1 and 2 are cancelled after they ran, and draw 3 follows.

    Top-1 sends the larger value of a = g + e and keeps the other as the residual.
    """
    problem = Identity()
    encoder, history = ag.encoders.TopK(k=1, feedback=True), JobHistory(fresh=False)
    compute = Computation(problem, "float64", 0, 0, encoder)
    jobs = [make_job(draw) for draw in range(4)]

    def sent(job: Job, *x: float) -> list[float]:
        out = np.empty((2, 1))
        assert compute(np.array(x)[:, None], job.draw, out, 1, history.begin_job(job))
        return out[:, 0].tolist()

    assert sent(jobs[0], 2, 1) == [2, 0]  # e = (0, 1)
    jobs[0].delivered = True
    assert sent(jobs[1], 0, 2) == [0, 3]  # e = (0, 0)
    assert sent(jobs[2], 5, 1) == [5, 0]  # e = (0, 1)
    jobs[1].status = jobs[2].status = JobStatus.CANCELLED
    assert sent(jobs[3], 0, 4) == [0, 5]  # uses e = (0, 1) from draw 0
    assert not any(job.fresh for job in jobs)


def test_first_delivered_job_is_fresh():
    """After a worker restarts, its jobs are fresh until one is delivered."""
    history = JobHistory(fresh=True)
    jobs = [make_job(draw) for draw in range(5, 10)]
    assert history.begin_job(jobs[0]) == (-1, -1)
    jobs[0].status = JobStatus.CANCELLED
    assert history.begin_job(jobs[1]) == (-1, -1)
    assert history.begin_job(jobs[2]) == (-1, 6)
    history.drop(jobs[2])
    jobs[1].delivered = True
    assert history.begin_job(jobs[3]) == (6, 6)
    assert history.begin_job(jobs[4]) == (6, 8)
    assert [job.fresh for job in jobs] == [True, True, False, False, False]


def test_plan_includes_dropped_gradients():
    """They are planned in draw order, only for stateful encoders, and not after the last step."""
    trace = ag.simulate("rennala:batch=3", "normal", n_workers=N, steps=20, seed=SEED)
    steps = np.array([0, 20])
    assert not (plan_replay(trace, steps)[0].computes == ENCODER_ONLY).any()
    plan, _, _ = plan_replay(trace, steps, stateful_encoder=True)
    seen = plan.computes == ENCODER_ONLY
    dropped = trace.jobs.fate == JobStatus.DROPPED
    assert 0 < seen.sum() <= dropped.sum()
    for worker in range(N):
        draws = plan.draw[plan.worker == worker]
        assert (np.diff(draws) == 1).all()
    row_steps = np.searchsorted(plan.first_row, np.arange(plan.entry.size), side="right") - 1
    assert (plan.read_step <= row_steps).all()


class Backwards(ag.Method):
    """Holds a worker's first gradient and uses the second one before it."""

    name = "backwards"

    def n_entries(self, n_workers):
        return 1

    def start(self, server):
        self.count = 0
        server.assign(0)

    def arrive(self, server, worker, read_step):
        self.count += 1
        if self.count == 1:
            server.hold(0)
        else:
            server.apply(1.0)
            server.take_step()
            server.weigh(0, 1.0)
        server.assign(worker)


def test_rejects_out_of_order_gradients(error_line):
    """A replay would encode them in order of use instead of delivery."""
    problem = ag.problems.Tridiagonal(4, n_workers=1)
    trace = ag.simulate(Backwards(), "fixed", n_workers=1, steps=3)
    ag.replay(trace, problem, 0.1, recipe="top-k:k=1")
    message = error_line(lambda: ag.replay(trace, problem, 0.1, recipe="top-k:k=1,feedback=true"))
    assert "worker 0, draw 2 precedes draw 0" in message


def test_memory_estimate_includes_state():
    """Error feedback adds one block per worker and lane."""
    problem = ag.problems.Tridiagonal(1000, n_workers=7)
    sizes = [
        estimate_buffer_bytes(problem, ag.recipes.Parts(encoder=encoder), 5, "float64", 4, 0)
        for encoder in (ag.encoders.TopK(feedback=True), ag.encoders.TopK())
    ]
    assert sizes[0] - sizes[1] == 8 * 7 * 1000 * 5
    assert math.isfinite(sizes[0])


@pytest.mark.parametrize("code", ["rand-k:k=1", "top-k:k=1", "sign", "qsgd", "natural", "quantize"])
def test_compression_does_not_hide_nan(code):

    class Faulty(ag.Problem):
        dim, n_workers = 40, 1

        def gradient(self, x, worker, draw, rng):
            return np.where((np.arange(40) == 3) & (draw == 2), np.nan, x + 1)

        def loss(self, x):
            return float(x @ x / 2 + x.sum())

        def full_gradient(self, x):
            return x + 1

    trace = ag.simulate(f"pure+{code}", "fixed", n_workers=1, steps=5)
    assert ag.replay(trace, Faulty(), 0.01).status == ["diverged"]
