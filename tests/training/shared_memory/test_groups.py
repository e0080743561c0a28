"""Groups of threads on copies of their own: what averaging does to them."""

from __future__ import annotations

import threading
from itertools import pairwise

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.engine.replay.replay import make_kernel_parameters
from asgrad.memory.constants import GROUPS, OLDEST, PERIOD, SAMPLED
from asgrad.trace import JobStatus
from asgrad.training.shared_memory.buffers import STEP, make_thread_buffers, make_shared_buffers
from asgrad.training.shared_memory.groups import average, average_if_due, max_averaging_gap
from asgrad.training.shared_memory.thread_pool import ThreadLimits, SharedMemoryPool
from counting import Counting

PAIRS = {(-1.0, -1.0, -10.0), (-5.0, -2.0, -5.0), (0.0, -6.0, -6.0)}


def played(scheme: str, *, steps: int = 4000, dim: int = 300, n_threads: int = 4) -> tuple:
    """Return the groups' copies after a run in which each step takes 1 from every coordinate, its
    team, and its jobs."""
    problem, parts = Counting(dim, n_threads), ag.recipes.Parts()
    team = SharedMemoryPool(
        problem, ag.SharedMemory(scheme=scheme), parts, make_kernel_parameters(parts, {}, problem),
        np.zeros(dim), 1.0, 5, ThreadLimits(steps),
    )  # fmt: skip
    team.start()
    team.ended.wait(60)
    team.stop()
    n_groups = team.shared.counts.size // 16
    return team.shared.models[:n_groups, :dim, 0], team, team.tables().jobs


def test_groups_that_are_never_averaged_go_their_own_ways():
    """Each copy has the steps of its two threads, the model is their mean."""
    copies, team, jobs = played("lap:every=100000")
    used = jobs.fate == JobStatus.APPLIED
    counts = np.bincount(jobs.worker[used] // 2, minlength=2)
    assert counts.sum() == 4000
    np.testing.assert_array_equal(copies, -np.repeat(counts, 300).reshape(2, 300))
    assert (team.look()[1] == -2000).all()


@pytest.mark.parametrize("scheme", ["lap:every=5", "lap:every=5,blocking=true"])
def test_averaging_loses_no_step(scheme):
    """Their sum stays what the steps made it, exactly: of two numbers a mean is exact."""
    copies, team, _ = played(scheme)
    assert (copies.sum(axis=0) == -4000).all()
    assert team.look()[0] == 4000


def test_averaging_brings_copies_together():
    """All, or those that are drawn: of three groups each pair in its turn."""
    for sampled, wanted in ((3, {(-4.0, -4.0, -4.0)}), (2, PAIRS)):
        found = set()
        for step in range(30):
            settings = {GROUPS: 3, SAMPLED: sampled}
            shared = make_shared_buffers(7, np.zeros(2), settings, 1.0)
            shared.models[:3, :2, 0] = [[0, 0], [-2, -2], [-10, -10]]
            average(shared, step, 5)
            assert (shared.models[:3, 0] == shared.models[:3, 1]).all()
            found.add(tuple(shared.models[:3, 0, 0].tolist()))
        assert found == wanted


def test_an_average_moves_a_copy_by_what_groups_did_since_the_last_one_began():
    """Two groups go opposite ways for 50 steps each: then an average moves both by 50 gradients,
    though no step comes between. That is what a bound may count on: 100 steps."""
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


def test_a_sample_of_the_groups_is_averaged():
    """Their sum stays, up to rounding."""
    copies, _, _ = played("fsgdla:groups=4,every=3,sampled=2,partial=false")
    np.testing.assert_allclose(copies.sum(axis=0), -4000, rtol=1e-9)


def test_partial_gradients_change_the_block_of_a_thread_in_its_group():
    """Two groups of two: threads 0 and 2 own the first half, 1 and 3 the other; from draw 10 on."""
    copies, _, jobs = played("lap:every=7,partial=true,partial_from=10")
    used = jobs.fate == JobStatus.APPLIED
    some = used & (jobs.draw % 2 == 1) & (jobs.draw >= 10)
    mine = np.bincount(jobs.worker[some] % 2, minlength=2)
    whole = used.sum() - some.sum()
    np.testing.assert_array_equal(copies.sum(axis=0), -np.repeat(mine + whole, 150))


def test_clients_learn():
    """A run on real data, whose trace says that nobody can replay it."""
    problem = ag.problems.Softmax("digits", n_workers=4, split="shared", batch=16)
    run = ag.train(problem, "pure", 0.2, workers=ag.SharedMemory(scheme="fsgdla"), steps=4000)
    assert run.loss[-1] < 0.3 < run.loss[0]
    assert not run.trace.header.replayable


def test_threads_are_shared_out_evenly(refused):
    """Each group has one at least; a group's threads own all of the model between them."""
    scheme = ag.memory.LAP(groups=3)
    assert [scheme.places(worker, 5)[0] for worker in range(5)] == [0, 0, 1, 1, 2]
    blocks = [scheme.block(worker, 10, 5) for worker in range(5)]
    assert blocks == [(0, 5), (5, 10), (0, 5), (5, 10), (0, 10)]
    text = refused(lambda: played("lap:groups=5"))
    assert text.startswith("Groups: each of the 5 groups needs a thread, got 4; give the problem")


def test_an_average_is_of_two_copies_at_least(refused):
    """One alone would stay as it is, and groups would never hear of each other."""
    text = refused(lambda: ag.memory.FSGDLA(groups=3, sampled=1))
    assert text.startswith("Federated: sampled must be at least 2, or 0 for all groups, got 1; ")
    assert ag.memory.LAP(groups=1, sampled=1).sampled == 1


@pytest.mark.parametrize(
    ("sizes", "edges"),
    [((48, 8, 24, 3), [0, 48, 56, 83]), ((1, 1, 90), [0, 1, 2, 92]), ((45, 45), [0, 30, 60, 90])],
)
def test_blocks_are_whole_tensors_where_there_are_enough(sizes, edges):
    """Three threads; each has at least one, however unequal they are."""
    scheme, shapes = ag.memory.LPP(groups=1), tuple((size,) for size in sizes)
    assert [scheme.block(i, sum(sizes), 3, shapes) for i in range(3)] == list(pairwise(edges))


@pytest.mark.soak
@pytest.mark.parametrize("scheme", ["lpp", "fsgdla:blocking=true", "fsgdla:groups=3,sampled=2"])
def test_a_million_updates_of_groups_with_blocks(scheme):
    """The sum of the copies has every whole gradient, and every block in its place; halves of
    halves are rounded."""
    n_groups = 3 if "groups" in scheme else 2
    copies, _, jobs = played(scheme, steps=1_000_000, n_threads=2 * n_groups)
    used = jobs.fate == JobStatus.APPLIED
    partial = used & (jobs.draw % 2 == 1)
    halves = np.bincount(jobs.worker[partial] % 2) + (used & ~partial).sum()
    np.testing.assert_allclose(copies.sum(axis=0), -np.repeat(halves, 150), rtol=0, atol=1e-3)


@pytest.mark.parametrize(("oldest", "averaged_at"), [(0, [3, 6]), (1, [3, 4, 5, 6, 7])])
def test_when_a_group_that_works_alone_averages(oldest, averaged_at):
    """K = 3: every third step by its own count; by the other's, which stays 0, from then on."""
    settings = {GROUPS: 2, SAMPLED: 2, PERIOD: 3, OLDEST: oldest}
    shared, found = make_shared_buffers(5, np.zeros(2), settings, 1.0), []
    own = make_thread_buffers(0, (0, 0), (0, 2), 2, np.float64, (np.zeros(1), np.zeros(1, np.int64)))
    for step in range(1, 8):
        shared.models[0, :2] -= 1
        shared.counts[0] = step
        average_if_due(shared, own, step, 5)
        found += [step] * int(shared.models[0, 0, 0] == shared.models[1, 0, 0])
    assert found == averaged_at


class Noted(ag.Problem):
    """Workers with data of their own; it notes which thread asks for whose, and for what part."""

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


def test_the_threads_of_a_group_have_their_rows_in_common():
    """Groups of 3 and of 2: each thread goes round, and keeps its own block at odd draws."""
    problem, workers = Noted(), ag.SharedMemory(scheme="lpp", balanced=True)
    ag.train(problem, "pure", 0.1, workers=workers, steps=30, evaluate_every=None)
    by_thread = {}
    for thread, owner, draw, part in problem.seen:
        by_thread.setdefault(thread, []).append((owner, part if draw % 2 else None))
    found = {
        (*(owner for owner, _ in jobs[:4]), jobs[1][1], jobs[3][1]) for jobs in by_thread.values()
    }
    assert found == {
        (0, 0, 1, 1, (0, 2), (0, 2)), (1, 1, 2, 2, (2, 4), (2, 4)), (2, 2, 0, 0, (4, 6), (4, 6)),
        (3, 3, 4, 4, (0, 3), (0, 3)), (4, 4, 3, 3, (3, 6), (3, 6)),
    }  # fmt: skip


def test_sparse_gradients_of_a_group_are_of_all_its_rows():
    """Every row has a column of its own: after one epoch each has moved once, by γ/2."""
    rows, targets = sparse.identity(400, format="csr"), np.resize([1.0, -1.0], 400)
    problem = ag.problems.Logistic(rows, targets, n_workers=2, batch=1, reshuffle=1)
    assert problem.kernels().sparse is not None
    workers = ag.SharedMemory(scheme="lap:groups=1", balanced=True)
    run = ag.train(problem, "pure", 1.0, workers=workers, steps=400, evaluate_every=None)
    np.testing.assert_allclose(run.model, targets / 2)


def test_views_are_not_measured_in_step_with_averages():
    """One job in 32, at all places between two averages that are 16 steps apart."""
    jobs = played("lap:groups=1", steps=32_000, dim=4, n_threads=1)[2]
    measured = jobs.draw[~np.isnan(jobs.view_distance)]
    assert measured.size == pytest.approx(1000, rel=0.05)
    assert np.bincount(measured % 16).min() > 30
