"""Tests of minibatch sampling and random reshuffling."""

from __future__ import annotations

import itertools
import math

import numpy as np
import pytest
from scipy import stats

from asgrad.kernels.random import Purpose, stream_key
from asgrad.problems import LeastSquares

pytestmark = pytest.mark.slow

KEY = stream_key(1, Purpose.GRADIENT)


def marked(n_rows: int, batch: int, n_workers: int = 1, **options) -> LeastSquares:
    """A problem whose gradient at 0 is 1/b at the rows of the batch and 0 elsewhere.

    Row j is the j-th unit vector and its target −1: the residual at x = 0 is 1 for every row.
    """
    return LeastSquares(
        (np.eye(n_rows), -np.ones(n_rows)),
        n_workers=n_workers, split="contiguous", batch=batch, **options,
    )  # fmt: skip


class Sampler:
    """Calls the gradient kernel, reusing its buffers across calls."""

    def __init__(self, problem: LeastSquares, n_lanes: int = 1):
        self.problem = problem
        self.kernel = problem.kernels().gradient
        self.packed = problem.pack(np.float64)
        self.scratch, self.picks = problem.buffers(n_lanes, np.float64)
        self.x = np.zeros((problem.dim, n_lanes))
        self.out = np.empty_like(self.x)

    def __call__(self, draw: int, worker: int = 0, key: int = KEY) -> np.ndarray:
        """Return the gradient in a buffer that the next call overwrites."""
        self.kernel(
            *self.packed, self.x, worker, draw, key, self.out, self.scratch, self.picks
        )  # fmt: skip
        return self.out


@pytest.mark.parametrize(("n_rows", "batch"), [(1, 1), (7, 1), (7, 3), (7, 6), (7, 7), (200, 130)])
def test_sampling_is_without_replacement(n_rows, batch):
    sample = Sampler(marked(n_rows, batch))
    for draw in range(50):
        # A row that came twice would weigh 2/b.
        got = np.sort(sample(draw)[:, 0])[::-1]
        target_value = np.append(np.full(batch, 1 / batch), np.zeros(n_rows - batch))
        np.testing.assert_array_equal(got, target_value)


def test_picks_are_restored():
    sample = Sampler(marked(60, 7, n_workers=4))
    for draw, worker in itertools.product(range(100), range(4)):
        sample(draw, worker)
        np.testing.assert_array_equal(sample.picks, np.arange(sample.picks.size), strict=True)


@pytest.mark.parametrize(("n_rows", "batch"), [(23, 1), (23, 7), (23, 22), (70, 66)])
def test_samples_are_uniform(n_rows, batch):
    sample = Sampler(marked(n_rows, batch))
    n_draws = 6000
    counts = sum((sample(draw)[:, 0] > 0).astype(int) for draw in range(n_draws))
    expected = n_draws * batch / n_rows
    # Without replacement the counts of a draw vary less, by the factor (n − b)/(n − 1).
    statistic = ((counts - expected) ** 2 / expected).sum() * (n_rows - 1) / (n_rows - batch)
    assert 1e-3 < stats.chi2.sf(statistic, n_rows - 1) < 1 - 1e-3


def test_pairs_are_uniform():
    sample = Sampler(marked(6, 2))
    counts = dict.fromkeys(itertools.combinations(range(6), 2), 0)
    for draw in range(15 * 400):
        counts[tuple(np.flatnonzero(sample(draw)[:, 0]).tolist())] += 1
    assert stats.chisquare(list(counts.values())).pvalue > 1e-3


@pytest.mark.parametrize("what", ["draw", "worker", "key"])
def test_batches_are_independent(what):
    # Independent batches of 5 in 20 overlap in a hypergeometric number of rows.
    sample = Sampler(marked(20 * 50, 5, n_workers=50))
    overlaps = np.zeros(6, int)
    for i in range(3000):
        first = {"draw": i, "worker": i % 49, "key": KEY + i // 49}
        second = first | {what: first[what] + 1}
        rows = [np.flatnonzero(sample(**index)[:, 0]) % 20 for index in (first, second)]
        overlaps[np.intersect1d(*rows).size] += 1
    expected = stats.hypergeom(20, 5, 5).pmf(np.arange(6)) * 3000
    merged = [
        (counts[0], counts[1], counts[2], counts[3:].sum()) for counts in (overlaps, expected)
    ]
    assert stats.chisquare(*merged).pvalue > 1e-3


def test_batch_depends_only_on_key_worker_and_draw():
    small = marked(60, 7, n_workers=4)
    jobs = list(itertools.product(range(20), range(4), (KEY, KEY + 1)))
    sample = Sampler(small)
    forward = {job: sample(*job)[:, 0].copy() for job in jobs}
    # Vary the call order, the buffers, the number of lanes, the entry point and the problem size.
    many = Sampler(small, n_lanes=3)
    larger = Sampler(marked(90, 7, n_workers=6))
    for job in reversed(jobs):
        draw, worker, key = job
        for lane in many(*job).T:
            np.testing.assert_array_equal(lane, forward[job])
        np.testing.assert_array_equal(
            small.gradient(np.zeros(60), worker, draw, key=key), forward[job]
        )
        np.testing.assert_array_equal(larger(*job)[:60, 0], forward[job])
    assert len({tuple(np.flatnonzero(v) % 15) for v in forward.values()}) > 0.9 * len(jobs)


def test_minibatch_gradient_is_unbiased():
    rng = np.random.default_rng(2)
    rows, targets = rng.normal(size=(40, 3)), rng.normal(size=40)
    part = LeastSquares((rows, targets), n_workers=2, batch=4)
    whole = LeastSquares((rows, targets), n_workers=2)
    x, n_draws = rng.normal(size=3), 4000
    for worker in range(2):
        draws = np.array([part.gradient(x, worker, draw, key=KEY) for draw in range(n_draws)])
        error = (draws.mean(axis=0) - whole.gradient(x, worker)) / draws.std(axis=0)
        assert (np.abs(error) < 4 / math.sqrt(n_draws)).all()


@pytest.mark.parametrize(("n_rows", "batch"), [(2, 1), (7, 1), (12, 4), (101, 1), (200, 130)])
def test_reshuffle_visits_every_sample_each_epoch(n_rows, batch):
    """After n batches of size b each sample was used b times; epochs differ in order."""
    sample = Sampler(marked(n_rows, batch, reshuffle=True))
    epochs = [[sample(epoch * n_rows + i)[:, 0].copy() for i in range(n_rows)] for epoch in (0, 1)]
    for rows in epochs:
        np.testing.assert_allclose(sum(rows), 1.0)
    assert n_rows == 2 or not np.array_equal(*epochs)
    np.testing.assert_array_equal(sample.picks, np.arange(n_rows))


def test_block_reshuffle_keeps_blocks_together():
    """19 samples in blocks of 4: four blocks in any order, then the last three samples."""
    sample = Sampler(marked(19, 1, reshuffle=4))
    blocks = set()
    for epoch in range(40):
        rows = np.array([sample(19 * epoch + i)[:, 0].argmax() for i in range(19)])
        table = rows[:16].reshape(4, 4)
        np.testing.assert_array_equal(table - table[:, :1], np.tile(np.arange(4), (4, 1)))
        assert sorted(table[:, 0]) == [0, 4, 8, 12]
        assert rows[16:].tolist() == [16, 17, 18]
        blocks.add(tuple(table[:, 0]))
    assert len(blocks) > 12  # of 24 orders


def test_reshuffle_positions_are_uniform():
    sample = Sampler(marked(4, 1, reshuffle=True))
    orders = np.array([[sample(4 * e + i)[:, 0].argmax() for i in range(4)] for e in range(4800)])
    assert np.unique(orders, axis=0).shape[0] == 24
    for position in range(4):
        assert stats.chisquare(np.bincount(orders[:, position])).pvalue > 1e-3
