"""The guarantees of each shared-memory scheme."""

from __future__ import annotations

from itertools import groupby
from operator import itemgetter

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay.kernel_parameters import make_kernel_parameters
from asgrad.kernels.random import Purpose, stream_key
from asgrad.trace import JobStatus
from asgrad.trace.validation import check_tables
from asgrad.training.shared_memory.buffers import LINE, make_shared_buffers
from asgrad.training.shared_memory.leashed import (
    acquire_free_slot,
    acquire_latest,
    publish,
    release_slot,
    unpack_slot,
    unpack_step,
)
from asgrad.training.shared_memory.thread_pool import SharedMemoryPool, ThreadLimits
from support.counting_problem import Counting, Hesitant, counted
from support.waiting import wait_for

SCHEMES = [
    "hogwild", "atomic", "assm", "locked", "leashed", "leashed:max_retries=0", "passm",
    "passm:alternate=true", "lap:groups=1", "fsgdla:groups=1", "downpour", "downpour:every=1",
]  # fmt: skip
CONSISTENT = ["locked", "leashed", "leashed:max_retries=1"]
LOSSLESS = ["atomic", "assm", "locked", "leashed", "leashed:max_retries=0", "downpour"]


def softmax(n_workers: int) -> ag.Problem:
    return ag.problems.Softmax("digits", n_workers=n_workers, batch=8)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_one_thread_is_sequential_sgd(scheme):
    problem = softmax(1)
    run = ag.train(problem, "pure", 0.05, workers=ag.SharedMemory(1, scheme=scheme), steps=60)
    x, key = problem.x0, stream_key(0, Purpose.GRADIENT)
    for draw in range(60):
        x = x - 0.05 * problem.gradient(x, 0, draw, key=key)
    np.testing.assert_array_equal(run.model, x)
    assert run.trace.header.replayable
    assert run.steps.tolist() == [0, 60]


@pytest.mark.parametrize("scheme", CONSISTENT)
@pytest.mark.slow
def test_consistent_runs_replay_bit_for_bit(scheme):
    problem, recipe = softmax(2), "pure+polynomial"
    workers = ag.SharedMemory(scheme=scheme, measure_every=3)
    run = ag.train(problem, recipe, 0.05, workers=workers, steps=4000)
    check_tables(run.trace.tables, 2, scheme)
    replayed = ag.replay(run.trace, problem, 0.05, views=True)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    assert replayed.loss[-1, 0] == pytest.approx(run.loss[-1], rel=1e-12)
    measured = run.trace.jobs.view_distance
    which = ~np.isnan(measured)
    assert which.sum() > 1000
    seen = replayed.views.largest[run.trace.first_steps[which], 0]
    np.testing.assert_allclose(measured[which], seen, rtol=1e-9)


@pytest.mark.parametrize("scheme", ["hogwild", "locked", "leashed"])
def test_more_threads_than_cores(scheme):
    problem = ag.problems.Tridiagonal(20, n_workers=32, noise=0.01)
    for _ in range(5):
        run = ag.train(problem, "pure", 0.05, workers=ag.SharedMemory(scheme=scheme), steps=20_000)
        check_tables(run.trace.tables, 32, scheme)
        assert run.trace.n_steps == 20_000


@pytest.mark.parametrize("scheme", ["locked", "leashed:max_retries=0"])
@pytest.mark.parametrize(
    "encoder", [ag.encoders.TopK(0.1, feedback=True), ag.encoders.PrivateMomentum(0.5)]
)
def test_encoder_state_is_per_thread(scheme, encoder):
    problem, workers = softmax(2), ag.SharedMemory(scheme=scheme)
    run = ag.train(problem, ("pure", encoder), 0.02, workers=workers, steps=2000)
    replayed = ag.replay(run.trace, problem, 0.02, recipe=encoder)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)


def test_private_momentum_of_one_thread_is_heavy_ball():
    problem, recipe = softmax(1), ("pure", ag.encoders.PrivateMomentum(0.5))
    run = ag.train(problem, recipe, 0.05, workers=ag.SharedMemory(), steps=60)
    x, m, key = problem.x0, 0.0, stream_key(0, Purpose.GRADIENT)
    for draw in range(60):
        m = 0.5 * m + problem.gradient(x, 0, draw, key=key)
        x = x - 0.05 * m
    np.testing.assert_array_equal(run.model, x)


def test_dropped_gradient_leaves_private_momentum_unchanged():
    """With all-ones gradients, a thread's k-th applied update is (1 − β^k)/(1 − β)."""
    for _ in range(20):  # repeat until threads overlap, since they may run sequentially
        recipe = "pure", ag.encoders.PrivateMomentum(0.999), Hesitant()
        _, run = counted("leashed:max_retries=0", dim=2000, steps=3000, recipe=recipe)
        jobs = run.trace.jobs
        entered = np.bincount(jobs.worker[jobs.fate == JobStatus.APPLIED], minlength=2)
        merged = sum(((1 - 0.999 ** np.arange(1, n + 1)) / (1 - 0.999)).sum() for n in entered)
        np.testing.assert_allclose(run.model, -merged, rtol=1e-9)
        if (jobs.fate == JobStatus.DROPPED).sum() > 10:
            return
    raise AssertionError("no gradient was dropped in twenty runs")


def test_passm_writes_only_own_block():
    _, run = counted("passm", dim=501, steps=5000)
    per_thread = np.bincount(
        run.trace.jobs.worker[run.trace.jobs.fate == JobStatus.APPLIED], minlength=2
    )
    np.testing.assert_array_equal(run.model, -np.repeat(per_thread, [250, 251]))
    _, run = counted("passm:alternate=true", dim=501, steps=5000)
    used = run.trace.jobs.fate == JobStatus.APPLIED
    partial = used & (run.trace.jobs.draw % 2 == 1)
    per_thread = np.bincount(run.trace.jobs.worker[partial], minlength=2)
    n_full = used.sum() - partial.sum()
    np.testing.assert_array_equal(run.model, -np.repeat(per_thread + n_full, [250, 251]))


@pytest.mark.parametrize("scheme", LOSSLESS)
def test_no_update_is_lost(scheme):
    _, run = counted(scheme, dim=500, steps=20_000)
    assert run.trace.n_steps == 20_000
    assert (run.model == -20_000).all()


@pytest.mark.parametrize("scheme", ["locked", "leashed", "leashed:max_retries=0"])
def test_consistent_schemes_never_read_torn_model(scheme):
    problem, _ = counted(scheme, dim=20_000, steps=3000)
    assert problem.n_torn == 0


@pytest.mark.parametrize("scheme", ["atomic", "assm", "locked", "downpour"])
@pytest.mark.slow
def test_sparse_updates_have_same_guarantees(scheme):
    problem, run = counted(scheme, dim=2000, steps=20_000, is_sparse=True)
    assert (run.model == -20_000).all()
    assert problem.n_torn == 0 or scheme != "locked"


def test_view_measurements_do_not_sync_with_exchanges():
    workers = ag.SharedMemory(scheme="downpour:every=4", measure_every=8)
    run = ag.train(Counting(50), "pure", 1.0, workers=workers, steps=4000, evaluate_every=None)
    phases = run.trace.jobs.draw[~np.isnan(run.trace.jobs.view_distance)] % 4
    assert np.bincount(phases, minlength=4).min() > 20


@pytest.mark.parametrize("is_sparse", [False, True])
@pytest.mark.slow
def test_downpour_view_distance_matches_trace(is_sparse):
    """After i local steps, a copy has moved by 2i and the model by i, plus τ steps of others."""
    problem, dim = Counting(100, is_sparse=is_sparse), 100
    workers = ag.SharedMemory(scheme="downpour:every=5", measure_every=1)
    run = ag.train(problem, "pure", 1.0, workers=workers, steps=20_000, evaluate_every=None)
    jobs, step = run.trace.jobs, run.trace.first_steps
    check_tables(run.trace.tables, 2, "downpour")
    measured = np.flatnonzero(~np.isnan(jobs.view_distance))
    assert measured.size > 20_000 / 10  # one per exchange
    first: dict[tuple[int, int], int] = {}
    keys = list(zip(jobs.worker.tolist(), jobs.read_step.tolist(), strict=True))
    for key, at in zip(keys, step.tolist(), strict=True):
        first[key] = min(first.get(key, at), at)
    for at in measured.tolist():
        first_step = first[keys[at]]
        n_missing, ahead = first_step - keys[at][1], step[at] - first_step
        assert jobs.view_distance[at] == pytest.approx(abs(n_missing - ahead) * dim**0.5)


@pytest.mark.slow
def test_downpour_matches_numpy_reference():
    """From its read r, a thread steps x_i ← x_i − γP g; then x ← x + (x_i − r)/P."""
    problem, n_threads, key = softmax(3), 3, stream_key(0, Purpose.GRADIENT)
    workers = ag.SharedMemory(scheme="downpour:every=2")
    run = ag.train(problem, "pure", 0.05, workers=workers, steps=600, evaluate_every=None)
    jobs, x = run.trace.jobs, problem.x0
    rows = sorted(zip(run.trace.first_steps, jobs.worker, jobs.read_step, jobs.draw, strict=True))
    models, n_steps = {0: x}, 0
    for (worker, read), merged in groupby(rows, itemgetter(1, 2)):
        copy = models[read]
        for *_, draw in merged:
            copy = copy - n_threads * 0.05 * problem.gradient(copy, worker, draw, key=key)
            n_steps += 1
        x = models[n_steps] = x + (copy - models[read]) / n_threads
    np.testing.assert_array_equal(run.model, x)
    assert len(models) > 100


def test_assm_can_read_torn_model():
    for _ in range(20):
        problem, run = counted("assm", dim=20_000, steps=3000)
        if problem.n_torn:
            break
    assert problem.n_torn > 0
    assert (run.model == -3000).all()


def test_gradient_is_dropped_after_max_retries():
    for _ in range(20):
        recipe = "pure", Hesitant()
        _, run = counted("leashed:max_retries=1", dim=2000, steps=3000, recipe=recipe)
        jobs = run.trace.jobs
        dropped = jobs.fate == JobStatus.DROPPED
        assert (jobs.retries[dropped] == 2).all()
        assert jobs.retries[~dropped].max() <= 1
        if dropped.any():
            break
    assert dropped.any()


def test_leashed_releases_all_slots():
    parts = ag.recipes.Parts()
    problem = Counting(2000)
    rules = make_kernel_parameters(parts, {}, problem)
    pool = SharedMemoryPool(
        problem, ag.SharedMemory(), parts, rules, np.zeros(2000), 1.0, 0, ThreadLimits(10_000)
    )
    pool.start()
    wait_for(pool.ended.wait, 60)
    pool.stop()
    held = pool.shared.references[::LINE]
    assert held.size == 7
    assert sorted(held) == [0] * 6 + [1]
    step, x = pool.read_model()
    assert step == 10_000
    assert (x == -10_000).all()


def test_swap_fails_after_aba_sequence():
    shared = make_shared_buffers(2, np.zeros(2), {}, 1.0)
    first = acquire_latest(shared)
    release_slot(shared, unpack_slot(first))
    for slot in (1, 0):
        word = acquire_latest(shared)
        assert acquire_free_slot(shared) == slot
        assert publish(shared, word, slot)
        release_slot(shared, unpack_slot(word))
    latest = acquire_latest(shared)
    assert (unpack_step(latest), unpack_slot(latest)) == (2, unpack_slot(first))
    assert not publish(shared, first, acquire_free_slot(shared))


@pytest.mark.soak
@pytest.mark.parametrize("scheme", [*SCHEMES, "lap", "lap:blocking=true"])
def test_million_updates(scheme):
    problem, run = counted(scheme, dim=1000, steps=1_000_000)
    assert run.trace.n_steps == 1_000_000
    jobs = run.trace.jobs
    if scheme in (*LOSSLESS, "lap:groups=1", "downpour:every=1"):
        assert (run.model == -1_000_000).all()
    if scheme.startswith("lap") and "groups" not in scheme:
        assert (run.model == -500_000).all()  # the mean of two copies
    if scheme == "passm":
        per_thread = np.bincount(jobs.worker[jobs.fate == JobStatus.APPLIED])
        np.testing.assert_array_equal(run.model, -np.repeat(per_thread, 500))
    if scheme in ("passm:alternate=true", "fsgdla:groups=1"):  # odd draws: the own block only
        used = jobs.fate == JobStatus.APPLIED
        partial = used & (jobs.draw % 2 == 1)
        per_thread = np.bincount(jobs.worker[partial])
        np.testing.assert_array_equal(
            run.model, -np.repeat(per_thread + (used & ~partial).sum(), 500)
        )
    if scheme.partition(":")[0] in ("locked", "leashed"):
        assert problem.n_torn == 0


def test_threads_start_together():
    problem = ag.problems.Softmax("digits", n_workers=2, batch=64)
    shares = []
    for _ in range(5):
        run = ag.train(problem, "pure", 0.01, workers=ag.SharedMemory(scheme="locked"), steps=400)
        shares.append(run.trace.summary.work_shares.min())
    assert max(shares) > 0.02


def test_too_many_threads_are_rejected(error_line):
    problem = ag.problems.Quadratic([1.0], n_workers=1025)
    assert "1024" in error_line(
        lambda: ag.train(problem, "pure", 0.1, workers=ag.SharedMemory(), steps=9)
    )
