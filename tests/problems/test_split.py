"""Tests of the partitioning of data across workers."""

from __future__ import annotations

import itertools

import numpy as np
import pandas as pd
import pytest
from scipy import stats

from asgrad.problems import Dataset, split

HOW = ("contiguous", "dirichlet", "label", "shuffled")
TARGETS = np.random.default_rng(0).choice([3.0, -1.0, 7.5], 101, p=[0.6, 0.3, 0.1])
DATA = Dataset.of(np.ones((101, 1)), TARGETS)


def parts(how: str, n_workers: int, data: Dataset = DATA, **options) -> list[np.ndarray]:
    """Return the sample indices of each worker."""
    if how != "dirichlet":  # only the Dirichlet split accepts alpha
        options.pop("alpha", None)
    shards = split(data, n_workers, how, **options)
    assert shards.bounds.shape == (n_workers + 1,)
    return [shards.order[a:b] for a, b in itertools.pairwise(shards.bounds)]


@pytest.mark.parametrize("how", HOW)
@pytest.mark.parametrize("n_workers", [1, 2, 7, 30])
def test_split_is_partition_without_empty_shards(how, n_workers):
    rows = parts(how, n_workers, alpha=2.0)
    assert min(map(len, rows)) > 0
    np.testing.assert_array_equal(np.sort(np.concatenate(rows)), np.arange(101))


@pytest.mark.parametrize("how", HOW)
def test_one_sample_per_worker(how):
    data = Dataset.of(np.ones((3, 1)), [1.0, -1.0, 1.0])
    assert sorted(len(rows) for rows in parts(how, 3, data, alpha=50.0)) == [1, 1, 1]


@pytest.mark.parametrize("n_workers", [1, 4, 7, 101])
def test_contiguous_matches_array_split(n_workers):
    expected = np.array_split(np.arange(101), n_workers)
    for rows, slab in zip(parts("contiguous", n_workers), expected, strict=True):
        np.testing.assert_array_equal(rows, slab)


@pytest.mark.parametrize("how", ["shuffled", "label"])
def test_shard_sizes_differ_by_at_most_one(how):
    assert [len(rows) for rows in parts(how, 7)] == [15, 15, 15, 14, 14, 14, 14]


def test_label_split_sorts_stably():
    rows = np.concatenate(parts("label", 7))
    np.testing.assert_array_equal(TARGETS[rows], np.sort(TARGETS))
    for label in np.unique(TARGETS):
        assert (np.diff(rows[TARGETS[rows] == label]) > 0).all()
    # Three classes over seven workers: two workers at most see more than one class.
    assert sum(np.unique(TARGETS[part]).size > 1 for part in parts("label", 7)) <= 2


@pytest.mark.parametrize("how", ["dirichlet", "shuffled"])
def test_random_split_depends_on_seed(how):
    first, again, other = (np.concatenate(parts(how, 4, seed=seed)) for seed in (1, 1, 2))
    np.testing.assert_array_equal(first, again)
    assert (first != other).any()


@pytest.mark.parametrize("how", ["contiguous", "label"])
def test_deterministic_split_ignores_seed(how):
    first, other = (np.concatenate(parts(how, 4, seed=seed)) for seed in (1, 2))
    np.testing.assert_array_equal(first, other)


def test_iid_is_alias_of_shuffled():
    shards = split(DATA, 4, "iid", seed=3)
    np.testing.assert_array_equal(shards.order, split(DATA, 4, "shuffled", seed=3).order)
    assert (np.diff(shards.order) < 0).any()


def test_shuffled_is_uniform():
    data = Dataset.of(np.ones((4, 1)), np.zeros(4))
    counts = dict.fromkeys(itertools.permutations(range(4)), 0)
    for seed in range(24 * 60):
        counts[tuple(split(data, 2, "shuffled", seed=seed).order.tolist())] += 1
    assert stats.chisquare(list(counts.values())).pvalue > 1e-3


@pytest.mark.parametrize("alpha", [0.6, 5.0])
def test_class_proportions_follow_dirichlet(alpha):
    # One worker's share of a class is Beta(α, (n − 1) α); shares of two classes are independent.
    targets = np.repeat([0.0, 1.0], 3000)
    data = Dataset.of(np.ones((6000, 1)), targets)
    shares = np.array(
        [
            [np.mean(np.bincount(targets[rows].astype(int), minlength=2)[:, None] / 3000, axis=1)]
            for seed in range(200)
            for rows in parts("dirichlet", 4, data, alpha=alpha, seed=seed)[:1]
        ]
    )[:, 0]
    law = stats.beta(alpha, 3 * alpha)
    for label in (0, 1):
        assert stats.kstest(shares[:, label], law.cdf).pvalue > 1e-3
    assert abs(np.corrcoef(shares.T)[0, 1]) < 4 / np.sqrt(200)


def test_dirichlet_picks_random_samples():
    data = Dataset.of(np.ones((200, 1)), np.zeros(200))
    rows = parts("dirichlet", 3, data, alpha=10.0, seed=4)
    assert all(stats.kstest(part / 200, "uniform").pvalue > 1e-3 for part in rows)


def test_smaller_alpha_gives_more_unequal_shards():
    def spread(alpha: float) -> float:
        sizes = [
            [len(rows) for rows in parts("dirichlet", 3, alpha=alpha, seed=s)] for s in range(20)
        ]
        return float(np.std(sizes))

    assert spread(0.1) > spread(1.0) > spread(10.0)


def test_shared_split_has_one_shard():
    for n_workers in (1, 5, 10**9):
        shards = split(DATA, n_workers, "shared")
        np.testing.assert_array_equal(shards.order, np.arange(101))
        assert shards.bounds.tolist() == [0, 101]


@pytest.mark.parametrize("how", ["contiguous", "shuffled", "label"])
@pytest.mark.parametrize("n_workers", [1, 2, 7, 30, 101])
def test_equal_truncates_to_smallest_shard(how, n_workers):
    rows, equal = parts(how, n_workers), parts(how, n_workers, equal=True)
    for part, cut in zip(rows, equal, strict=True):
        np.testing.assert_array_equal(cut, part[: 101 // n_workers])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            {"how": "label", "alpha": 0.5},
            "alpha applies only to the 'dirichlet' split, got alpha=0.5",
        ),
        (
            {"how": "shared", "alpha": 1.0},
            "alpha applies only to the 'dirichlet' split, got alpha=1.0",
        ),
        ({"how": "shared", "equal": True}, "got 'shared'. Remove it"),
        ({"equal": 1}, "equal must be true or false, got 1"),
    ],
)
def test_inapplicable_option_is_rejected(error_line, options, message):
    assert message in error_line(lambda: split(DATA, 4, **options))


OWNERS = ["b", "a", "b", "c"]


@pytest.mark.parametrize(
    "owners",
    [
        OWNERS,
        np.array(OWNERS),
        np.array(OWNERS, object),
        pd.Series(OWNERS, index=[7, 3, 1, 5]),
        pd.Series(OWNERS, dtype="category"),
        [10, 9, 10, 11],
        [1.5, 1.0, 1.5, 2.0],
        pd.Series([10, 9, 10, 11], dtype="Int64"),
        np.array([10, 9, 10, 11], object),
    ],
)
def test_owners_of_any_type_are_sorted(owners):
    shards = split(Dataset.of(np.ones((4, 1)), np.zeros(4)), 3, owners)
    assert shards.order.tolist() == [1, 0, 2, 3]
    assert shards.bounds.tolist() == [0, 1, 3, 4]


@pytest.mark.parametrize(
    ("owners", "message"),
    [
        (["a", np.nan, "b", "b"], "the owner of sample 1 must be a number or a string, got nan"),
        (["a", "b", None, "b"], "the owner of sample 2 must be a number or a string, got None"),
        ([1.0, 2.0, 2.0, np.nan], "the owner of sample 3 must be a number or a string, got nan"),
        (pd.Series([1, 2, 2, None], dtype="Int64"), "the owner of sample 3 must be"),
        ([1, 3], "one for each of the 4 samples, got [1, 3]. For example, np.repeat("),
        ([[0], [1, 2, 3]], "one for each of the 4 samples, got [[0], [1, 2, 3]]. For example"),
    ],
)
def test_missing_owner_is_rejected(error_line, owners, message):
    assert message in error_line(lambda: split(Dataset.of(np.ones((4, 1)), np.zeros(4)), 2, owners))


def test_small_classes_favor_no_worker():
    """Each of 16 workers gets 0 or 1 of a class's 10 samples; over 100 classes, 62.5 ± 5."""
    data = Dataset.of(np.ones((1000, 1)), np.arange(1000) % 100)
    sizes = split(data, 16, "dirichlet", alpha=100.0).sizes
    assert np.abs(sizes - 62.5).max() < 25


def test_real_targets_are_split_by_decile():
    """With a small α, nearly all of each decile goes to one worker."""
    data = Dataset.of(np.ones((1000, 1)), np.random.default_rng(0).permutation(1000) / 100)
    counts = [
        np.bincount(data.targets[rows].astype(int), minlength=10)
        for rows in parts("dirichlet", 3, data, alpha=0.01)
    ]
    assert np.max(counts, axis=0).mean() > 90


def test_digit_owners_are_sorted_numerically(error_line):
    data = Dataset.of(np.ones((3, 1)), np.zeros(3))
    assert split(data, 3, ["10", "9", "2"]).order.tolist() == [2, 1, 0]
    assert "masked" in error_line(lambda: split(data, 2, np.ma.array([0, 1, 1], mask=[0, 0, 1])))
