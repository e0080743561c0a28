"""Decentralized training on threads: replay, failures, limits and callbacks."""

from __future__ import annotations

import os
import signal
import threading
import time

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.gossip.base import get_network
from asgrad.methods.recipes import parse_recipe
from asgrad.trace import JobStatus
from asgrad.trace.validation import check_tables
from support.waiting import wait_for

pytestmark = pytest.mark.slow

N, DIM, GAMMA = 5, 4, 0.1
NOISY = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=N, heterogeneity=1.0, noise=0.3)

IN_ROUNDS = [
    "d-psgd", "d-psgd:graph=star,weights=lazy", "dsgt", "dsgt:atc=true", "d2",
    "local-gossip:every=3", "local-gossip:graph=path,every=1", "choco:share=0.3+top-k:k=2+drops",
    "detag", "detag:rounds=3,momentum=0.5", "defacto", "defacto:graph=star,rounds=2",
    "d-psgd:complete+cosine:length=30,by=gradients",
]  # fmt: skip


class Plain(ag.Problem):
    """f_i(x) = ‖x − i‖²/2 in Python. `failing(worker, draw)` may raise or replace the gradient."""

    n_workers, dim = N, DIM
    is_split = False  # so that runs continue without a worker whose gradients fail

    def __init__(self, failing=lambda worker, draw: None):
        self.failing = failing

    def gradient(self, x, worker, draw=0, rng=None):
        result = self.failing(worker, draw)
        return x - worker if result is None else result

    def loss(self, x):
        return float(np.mean([((x - i) ** 2).sum() / 2 for i in range(N)]))

    def full_gradient(self, x):
        return x - (N - 1) / 2


def replayed(run: ag.TrainingResult, problem: ag.Problem) -> np.ndarray:
    """Validate the trace and return the replayed final model."""
    check_tables(run.trace.tables, run.trace.n_workers, "test")
    return ag.replay(run.trace, problem, run.stepsize).models[:, 0]


@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("text", IN_ROUNDS)
def test_rounds_match_replay_and_simulation(text, dtype):
    run = ag.train(NOISY, text, GAMMA, steps=40, seed=3, dtype=dtype)
    assert (run.status, run.trace.n_steps) == ("steps", 40)
    check_tables(run.trace.tables, N, text)
    options = {"evaluations": 4, "dtype": dtype}
    assert_array_equal(ag.replay(run.trace, NOISY, GAMMA, **options).models[:, 0], run.model)
    trace = ag.simulate(text, "exponential", n_workers=N, steps=40, seed=3)
    result = ag.replay(trace, NOISY, GAMMA, **options).models[:, 0]
    if "defacto" in text:  # gradients are summed in order of arrival
        assert_allclose(run.model, result, rtol=1e-12 if dtype == "float64" else 1e-5)
    else:
        assert_array_equal(run.model, result)
    for actual, expected in zip(run.trace.mixings, trace.mixings, strict=True):
        assert_array_equal(actual, expected)


def test_pairwise_run_replays():
    run = ag.train(NOISY, "ad-psgd+step-decay:length=0.01,by=seconds", GAMMA, steps=2000)
    assert (run.status, run.trace.n_steps) == ("steps", 2000)
    assert_array_equal(replayed(run, NOISY), run.model)
    assert run.trace.mixings.worker.size == 2000  # on a ring every node has a neighbor


@pytest.mark.parametrize("text", ["d-psgd", "dsgt", "d2", "detag", "defacto", "ad-psgd"])
def test_single_node_replays(text):
    problem = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=1, noise=0.3)
    run = ag.train(problem, text, GAMMA, steps=30)
    assert_array_equal(replayed(run, problem), run.model)
    assert run.trace.summary.idle_times[0] < run.trace.header.end_time


@pytest.mark.parametrize(
    "text", ["d-psgd:star", "dsgt:atc=true", "d2", "detag:rounds=2", "local-gossip", "ad-psgd",
             "choco+top-k:k=2"],
)  # fmt: skip
def test_python_problem_replays(text):
    run = ag.train(Plain(), text, GAMMA, steps=12)
    assert run.trace.n_steps == 12
    assert_array_equal(replayed(run, Plain()), run.model)


class FallsAsleep(ag.Times):
    """Worker 0 sleeps through the rest of the run in its fifth job."""

    def seconds(self, worker, draw, start):
        return 1000.0 * ((worker, draw) == (0, 4))


def test_straggler_blocks_only_neighbors():
    """On a path, each node gets exactly one round further than its predecessor."""
    arrivals = []

    def end(job):
        arrivals.append(job.worker)
        if len(arrivals) == 4 + 5 + 6 + 7 + 8:
            os.kill(os.getpid(), signal.SIGINT)

    options = {"workers": ag.Threads(sleep=FallsAsleep()), "until_time": 60.0}
    run = ag.train(Plain(), "d-psgd:path", GAMMA, on_arrival=end, **options)
    assert run.status == "interrupted"
    assert np.bincount(arrivals).tolist() == [4, 5, 6, 7, 8]
    assert run.trace.n_steps == 4
    assert_array_equal(replayed(run, Plain()), run.model)


def test_straggler_does_not_block_pairs():
    options = {"workers": ag.Threads(sleep=FallsAsleep()), "until_time": 60.0}
    run = ag.train(Plain(), "ad-psgd:path", GAMMA, steps=400, **options)
    assert run.status == "steps"
    assert (run.trace.jobs.worker[run.trace.jobs.fate == JobStatus.APPLIED] == 0).sum() <= 4
    assert_array_equal(replayed(run, Plain()), run.model)


class Once:
    """Raises, or returns `result`, once for each listed (worker, draw).

    Workers wait at draw 50 until all failures have happened, or a pairwise run could finish first.
    """

    def __init__(self, *places, result=None):
        self.left, self.result, self.over = list(places), result, threading.Event()

    def __call__(self, worker, draw):
        due = [place for place in self.left if place[0] == worker and place[1] <= draw]
        if due:
            self.left.remove(due[0])
            if not self.left:
                self.over.set()
            if self.result is None:
                raise ZeroDivisionError("a mistake")
            return self.result
        if draw == 50:
            assert wait_for(self.over.wait, 60.0)
            time.sleep(0.05)  # until the failure has been handled
        return None


@pytest.mark.parametrize("text", ["d-psgd", "d2", "detag", "ad-psgd"])
def test_failed_gradient_is_recomputed(text):
    steps = 1000 if text == "ad-psgd" else 30
    run = ag.train(Plain(Once((2, 3), (4, 0), (4, 1))), text, GAMMA, steps=steps)
    assert sorted(run.failures) == [
        "worker 2, draw 3: ZeroDivisionError: a mistake",
        "worker 4, draw 0: ZeroDivisionError: a mistake",
        "worker 4, draw 1: ZeroDivisionError: a mistake",
    ]
    assert_array_equal(replayed(run, Plain()), run.model)
    assert run.trace.n_steps == steps


def breaking():
    """Return a problem whose worker 1 fails four times at draw 7, once more than allowed."""
    return Plain(Once(*[(1, 7)] * 4))


@pytest.mark.parametrize("text", ["d-psgd:ring", "d-psgd:complete", "local-gossip:every=2"])
def test_neighbors_take_over_weight_of_failed_node(text):
    """A model sent before the gradient still counts in the failed node's last round."""
    run = ag.train(breaking(), text, GAMMA, steps=40)
    assert (run.status, run.trace.n_steps, len(run.failures)) == ("steps", 40, 4)
    w = get_network(parse_recipe("test", text).method, N).matrix.toarray()
    x, data, late = np.zeros((N, DIM)), np.arange(N)[:, None], "local" in text
    for step in range(40):
        if step == 7 + (not late):
            w[np.diag_indices(N)] += w[:, 1]
            w[:, 1] = w[1] = 0.0
        g = x - data
        if late:
            x = x - GAMMA * g
            x = w @ x if step % 2 else x
        else:
            x = w @ x - GAMMA * g
    alive = np.arange(N) != 1
    assert_allclose(run.model, x[alive].mean(axis=0), rtol=1e-12)
    assert_array_equal(replayed(run, Plain()), run.model)
    assert run.trace.absences.worker.tolist() == [1]
    assert run.trace.summary.n_lost == 1


def test_step_ends_after_node_failure_is_known():
    """Worker 1 fails in round 7, after the others have finished that round."""
    ahead, all_are = set(), threading.Event()

    def fails(worker, draw):
        if draw == 8:
            ahead.add(worker)
            if len(ahead) == N - 1:
                all_are.set()
        if (worker, draw) == (1, 7):
            assert wait_for(all_are.wait, 60.0)
            raise ZeroDivisionError("a mistake")

    run = ag.train(Plain(fails), "d-psgd:ring", GAMMA, steps=12)
    assert run.trace.step_times[7] >= run.trace.absences.begin_time[0]
    early = run.trace.until(8)
    assert (early.jobs.fate == JobStatus.LOST).sum() == 1
    assert_array_equal(replayed(run, Plain()), run.model)


def test_pairs_continue_without_failed_node():
    run = ag.train(breaking(), "ad-psgd:ring", GAMMA, steps=1000)
    assert (run.status, run.trace.n_steps) == ("steps", 1000)
    assert_array_equal(replayed(run, Plain()), run.model)
    failed_at, mixings = run.trace.absences.begin_time[0], run.trace.mixings
    met = (mixings.worker == 1) | (mixings.other == 1)
    assert (run.trace.step_times[mixings.first_step[met]] <= failed_at).all()
    assert (run.trace.jobs.worker[run.trace.jobs.fate == JobStatus.APPLIED] == 1).sum() == 7
    # The last step that includes its model.
    last = int(np.searchsorted(run.trace.step_times, failed_at))
    seen: dict[int, np.ndarray] = {}
    options = {"evaluations": 1000, "probe": lambda s, lanes, x, g: seen.update({s: x[:, 0]})}
    ag.replay(run.trace, Plain(), GAMMA, **options)
    for step in (last - 1, last, last + 1):
        early = ag.replay(run.trace.until(step), Plain(), GAMMA).models[:, 0]
        assert_array_equal(early, seen[step])


@pytest.mark.parametrize(
    "text",
    [
        "d2",
        "dsgt",
        "detag",
        "detag-star",
        "defacto",
        "d-psgd:path",
        "d-psgd+cosine:10000,by=gradients",
    ],
)
def test_run_stops_if_node_is_indispensable(text):
    """Gradient trackers would miss a term, or the graph would be disconnected."""
    run = ag.train(breaking(), text, GAMMA, steps=40)
    assert run.status == "too few workers"
    assert all(why.endswith(": ZeroDivisionError: a mistake") for why in run.failures)
    assert (len(run.failures), run.failures[0][:16]) == (4, "worker 1, draw 7")
    rounds = 4 if text == "defacto" else run.trace.header.constants.get("rounds", 1)
    assert 0 < run.trace.n_steps <= 7 // rounds
    assert_array_equal(replayed(run, Plain()), run.model)


def test_hanging_node_is_dropped_after_timeout():

    def hangs(worker, draw):
        if (worker, draw) == (3, 8):
            wait_for(over.wait, 30.0)

    over, workers = threading.Event(), ag.Threads(min_timeout=1.0)
    run = ag.train(Plain(hangs), "d-psgd", GAMMA, workers=workers, steps=30)
    assert (run.status, run.trace.n_steps) == ("steps", 30)
    assert run.failures == ["worker 3, draw 8: no answer within 1 s"]
    assert run.trace.header.end_time < 30.0
    over.set()
    assert_array_equal(replayed(run, Plain()), run.model)


@pytest.mark.parametrize("text", ["dsgt:atc=true", "d-psgd", "ad-psgd"])
def test_nonfinite_gradient_stops_run_before_update(text):
    problem = Plain(Once((2, 5), result=np.full(DIM, np.nan)))
    run = ag.train(problem, text, GAMMA, until_time=60.0)
    assert (run.status, run.n_nonfinite) == ("diverged", 1)
    assert run.failures == [
        "worker 2, draw 5: the gradient or its encoding contains NaN or infinity"
    ]
    assert np.isfinite(run.model).all()
    assert_array_equal(replayed(run, Plain()), run.model)


@pytest.mark.parametrize("text", ["d-psgd", "ad-psgd"])
def test_limits_and_callbacks(text):
    steps_seen, arrivals = [], []
    run = ag.train(
        NOISY, text, GAMMA, jobs=52, on_arrival=arrivals.append,
        on_step=lambda step, now: steps_seen.append(step),
    )  # fmt: skip
    assert run.status == "jobs"
    assert steps_seen == list(range(52 if text == "ad-psgd" else 10))
    assert run.trace.n_steps == len(steps_seen)
    known = {(job.worker, job.draw): job.read_step for job in arrivals}
    jobs = run.trace.jobs
    assert len(known) == len(arrivals) == (jobs.fate == JobStatus.APPLIED).sum()
    for worker, draw, read_step in zip(jobs.worker, jobs.draw, jobs.read_step, strict=True):
        assert known.get((worker, draw), read_step) == read_step
    options = {"until_time": 60.0, "evaluate_every": 0.01}
    run = ag.train(Plain(), text, GAMMA, target=0.8, **options)
    assert (run.status, run.gradient_norm.min() <= 0.8) == ("target", True)
    run = ag.train(Plain(), text, GAMMA, on_evaluation=lambda s, *_: s > 5, **options)
    assert run.status == "callback"
    assert ag.train(Plain(), text, GAMMA, steps=0).trace.n_steps == 0
    assert ag.train(Plain(), text, GAMMA, jobs=3).trace.n_steps in (0, 3)


def test_callback_exception_is_raised():

    def fail(step, now):
        if step == 20:
            raise KeyError("mine")

    for text in ("d-psgd", "ad-psgd"):
        with pytest.raises(KeyError, match="mine"):
            ag.train(Plain(), text, GAMMA, until_time=60.0, on_step=fail)


def test_ctrl_c_returns_partial_result():

    def press(step, now):
        if step == 30:
            os.kill(os.getpid(), signal.SIGINT)

    for text in ("dsgt", "ad-psgd"):
        run = ag.train(NOISY, text, GAMMA, until_time=60.0, on_step=press)
        assert run.status == "interrupted"
        assert_array_equal(replayed(run, NOISY), run.model)


REFUSED = {
    "DPSGD: workers must be ag.Threads() or ag.Ray(), got Virtual": (
        "d-psgd", {"workers": ag.Virtual("fixed")}
    ),
    "DSGT: a schedule must count steps or gradients": (
        "dsgt+cosine:9,by=seconds", {}
    ),
    "train: on_open needs a server, which decentralized training does not have": (
        "d-psgd", {"on_open": print}
    ),
    "SharedMemory: the method must be pure": ("d-psgd", {"workers": ag.SharedMemory()}),
    "Threads: n_workers must match the problem's 5 workers, got 3": (
        "d2", {"workers": ag.Threads(3)}
    ),
    "Choco: the encoder must be stateless": ("choco+top-k:feedback=true", {}),
}  # fmt: skip


@pytest.mark.parametrize("line", REFUSED)
def test_invalid_configuration_is_rejected(line, error_line):
    text, options = REFUSED[line]
    assert error_line(lambda: ag.train(NOISY, text, GAMMA, steps=2, **options)).startswith(line)


def test_complete_graph_step_uses_mean_gradient():
    run = ag.train(NOISY, "d-psgd:complete", GAMMA, steps=1, seed=5)
    key = stream_key(5, Purpose.GRADIENT)
    mean = np.mean([NOISY.gradient(np.zeros(DIM), i, 0, key=key) for i in range(N)], axis=0)
    assert_allclose(run.model, -GAMMA * mean, rtol=1e-12)
