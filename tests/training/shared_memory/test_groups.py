"""Thread groups with separate model copies: averaging, blocks and shard rotation."""

from __future__ import annotations

import threading
from itertools import pairwise

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.engine.replay.kernel_parameters import make_kernel_parameters
from asgrad.methods.memory.constants import GROUPS, OLDEST, PERIOD, SAMPLED
from asgrad.trace import JobStatus
from asgrad.training.shared_memory.buffers import STEP, make_shared_buffers, make_thread_buffers
from asgrad.training.shared_memory.groups import average, average_if_due, max_averaging_gap
from asgrad.training.shared_memory.thread_pool import SharedMemoryPool, ThreadLimits
from support.counting_problem import Counting
from support.waiting import wait_for

pytestmark = pytest.mark.slow

PAIRS = {(-1.0, -1.0, -10.0), (-5.0, -2.0, -5.0), (0.0, -6.0, -6.0)}


def run_counting(scheme: str, *, steps: int = 4000, dim: int = 300, n_threads: int = 4) -> tuple:
    """Run all-ones gradients with γ = 1, and return the groups' copies, the pool and the jobs."""
    problem, parts = Counting(dim, n_threads), ag.recipes.Parts()
    pool = SharedMemoryPool(
        problem, ag.SharedMemory(scheme=scheme), parts, make_kernel_parameters(parts, {}, problem),
        np.zeros(dim), 1.0, 5, ThreadLimits(steps),
    )  # fmt: skip
    pool.start()
    wait_for(pool.ended.wait, 60)
    pool.stop()
    n_groups = pool.shared.counts.size // 16
    return pool.shared.models[:n_groups, :dim, 0], pool, pool.tables().jobs


def test_unaveraged_copies_hold_only_own_steps():
    copies, pool, jobs = run_counting("lap:every=100000")
    used = jobs.fate == JobStatus.APPLIED
    counts = np.bincount(jobs.worker[used] // 2, minlength=2)
    assert counts.sum() == 4000
    np.testing.assert_array_equal(copies, -np.repeat(counts, 300).reshape(2, 300))
    assert (pool.read_model()[1] == -2000).all()


@pytest.mark.parametrize("scheme", ["lap:every=5", "lap:every=5,blocking=true"])
def test_averaging_loses_no_step(scheme):
    """The mean of two values is exact, so the sum of the copies is too."""
    copies, pool, _ = run_counting(scheme)
    assert (copies.sum(axis=0) == -4000).all()
    assert pool.read_model()[0] == 4000


def test_averaging_equalizes_sampled_copies():
    for sampled, expected in ((3, {(-4.0, -4.0, -4.0)}), (2, PAIRS)):
        actual = set()
        for step in range(30):
            settings = {GROUPS: 3, SAMPLED: sampled}
            shared = make_shared_buffers(7, np.zeros(2), settings, 1.0)
            shared.models[:3, :2, 0] = [[0, 0], [-2, -2], [-10, -10]]
            average(shared, step, 5)
            assert (shared.models[:3, 0] == shared.models[:3, 1]).all()
            actual.add(tuple(shared.models[:3, 0, 0].tolist()))
        assert actual == expected


def test_averaging_gap_bounds_movement_of_copy():
    """After 50 opposite steps each, averaging moves both copies by 50, within the gap of 100."""
    shared = make_shared_buffers(5, np.zeros(3), {GROUPS: 2, SAMPLED: 2}, 1.0)
    for first, n_steps in ((0, 100), (100, 130), (130, 137)):
        n_each = (n_steps - first) / 2
        view = shared.models[0].copy() + n_each
        shared.models[0], shared.models[1] = view, shared.models[1] - n_each
        shared.cells[STEP] = n_steps
        average(shared, n_steps, 5)
        moved = np.abs(shared.models[0] - view)[:3].max()
        assert moved == n_each <= max_averaging_gap(shared.counts, n_steps) == 100
    assert max_averaging_gap(shared.counts, 400) == 400 - 137


def test_sampled_averaging_preserves_sum():
    copies, _, _ = run_counting("fsgdla:groups=4,every=3,sampled=2,partial=false")
    np.testing.assert_allclose(copies.sum(axis=0), -4000, rtol=1e-9)


def test_partial_gradients_update_own_block():
    """Threads 0 and 2 own the first half, and threads 1 and 3 the second."""
    copies, _, jobs = run_counting("lap:every=7,partial=true,partial_from=10")
    used = jobs.fate == JobStatus.APPLIED
    some = used & (jobs.draw % 2 == 1) & (jobs.draw >= 10)
    n_partial = np.bincount(jobs.worker[some] % 2, minlength=2)
    n_full = used.sum() - some.sum()
    np.testing.assert_array_equal(copies.sum(axis=0), -np.repeat(n_partial + n_full, 150))


def test_fsgdla_learns_and_is_not_replayable():
    problem = ag.problems.Softmax("digits", n_workers=4, split="shared", batch=16)
    run = ag.train(problem, "pure", 0.2, workers=ag.SharedMemory(scheme="fsgdla"), steps=4000)
    assert run.loss[-1] < 0.3 < run.loss[0]
    assert not run.trace.header.replayable


def test_threads_are_divided_evenly(error_line):
    scheme = ag.memory.LAP(groups=3)
    assert [scheme.vector_indices(worker, 5)[0] for worker in range(5)] == [0, 0, 1, 1, 2]
    blocks = [scheme.block(worker, 10, 5) for worker in range(5)]
    assert blocks == [(0, 5), (5, 10), (0, 5), (5, 10), (0, 10)]
    text = error_line(lambda: run_counting("lap:groups=5"))
    assert text.startswith("LAP: each of the 5 groups needs a thread, got 4 threads")


def test_sampling_one_group_is_rejected(error_line):
    text = error_line(lambda: ag.memory.FSGDLA(groups=3, sampled=1))
    assert text.startswith("FSGDLA: sampled must be at least 2, or 0 for all groups, got 1.")
    assert ag.memory.LAP(groups=1, sampled=1).sampled == 1


@pytest.mark.parametrize(
    ("sizes", "edges"),
    [((48, 8, 24, 3), [0, 48, 56, 83]), ((1, 1, 90), [0, 1, 2, 92]), ((45, 45), [0, 30, 60, 90])],
)
def test_blocks_align_with_tensors(sizes, edges):
    scheme, shapes = ag.memory.LPP(groups=1), tuple((size,) for size in sizes)
    assert [scheme.block(i, sum(sizes), 3, shapes) for i in range(3)] == list(pairwise(edges))


@pytest.mark.soak
@pytest.mark.parametrize("scheme", ["lpp", "fsgdla:blocking=true", "fsgdla:groups=3,sampled=2"])
def test_million_partial_updates_preserve_sum(scheme):
    n_groups = 3 if "groups" in scheme else 2
    copies, _, jobs = run_counting(scheme, steps=1_000_000, n_threads=2 * n_groups)
    used = jobs.fate == JobStatus.APPLIED
    partial = used & (jobs.draw % 2 == 1)
    halves = np.bincount(jobs.worker[partial] % 2) + (used & ~partial).sum()
    np.testing.assert_allclose(copies.sum(axis=0), -np.repeat(halves, 150), rtol=0, atol=1e-3)


@pytest.mark.parametrize(("oldest", "averaged_at"), [(0, [3, 6]), (1, [3, 4, 5, 6, 7])])
def test_averaging_times_of_single_active_group(oldest, averaged_at):
    """K = 3, counted from its own last averaging or from the idle group's count of 0."""
    settings = {GROUPS: 2, SAMPLED: 2, PERIOD: 3, OLDEST: oldest}
    shared, actual = make_shared_buffers(5, np.zeros(2), settings, 1.0), []
    own = make_thread_buffers(
        0, (0, 0), (0, 2), 2, np.float64, (np.zeros(1), np.zeros(1, np.int64))
    )
    for step in range(1, 8):
        shared.models[0, :2] -= 1
        shared.counts[0] = step
        average_if_due(shared, own, step, 5)
        actual += [step] * int(shared.models[0, 0, 0] == shared.models[1, 0, 0])
    assert actual == averaged_at


class Recording(ag.Problem):
    """Records the thread, shard, draw and coordinate range of every gradient."""

    dim, n_workers = 6, 5

    def __init__(self):
        self.seen, self.needed = [], None

    def for_threads(self, places, needed):
        self.needed = needed
        return self

    def gradient(self, x, worker, draw, rng):
        self.seen.append((threading.get_ident(), worker, draw, self.needed(worker, draw)))
        return np.ones(6)

    def loss(self, x):
        return 0.0


def test_shards_rotate_every_second_draw():
    """In groups of 3 and 2, each thread keeps its own block while the shards rotate."""
    problem, workers = Recording(), ag.SharedMemory(scheme="lpp", balanced=True)
    ag.train(problem, "pure", 0.1, workers=workers, steps=30, evaluate_every=None)
    by_thread = {}
    for thread, shard, draw, part in problem.seen:
        by_thread.setdefault(thread, []).append((shard, part if draw % 2 else None))
    actual = {
        (*(shard for shard, _ in jobs[:4]), jobs[1][1], jobs[3][1]) for jobs in by_thread.values()
    }
    assert actual == {
        (0, 0, 1, 1, (0, 2), (0, 2)), (1, 1, 2, 2, (2, 4), (2, 4)), (2, 2, 0, 0, (4, 6), (4, 6)),
        (3, 3, 4, 4, (0, 3), (0, 3)), (4, 4, 3, 3, (3, 6), (3, 6)),
    }  # fmt: skip


def test_sparse_epoch_covers_all_group_samples():
    """Each sample has its own column, which moves once, by γ/2."""
    rows, targets = sparse.identity(400, format="csr"), np.resize([1.0, -1.0], 400)
    problem = ag.problems.Logistic(rows, targets, n_workers=2, batch=1, reshuffle=1)
    assert problem.kernels().sparse is not None
    workers = ag.SharedMemory(scheme="lap:groups=1", balanced=True)
    run = ag.train(problem, "pure", 1.0, workers=workers, steps=400, evaluate_every=None)
    np.testing.assert_allclose(run.model, targets / 2)


def test_view_measurements_do_not_sync_with_averaging():
    jobs = run_counting("lap:groups=1", steps=32_000, dim=4, n_threads=1)[2]
    measured = jobs.draw[~np.isnan(jobs.view_distance)]
    assert measured.size == pytest.approx(1000, rel=0.05)
    assert np.bincount(measured % 16).min() > 30
