"""The order in which the trainers of a run read their data."""

import copy
from collections import Counter
from itertools import islice

import numpy as np
import pytest
from torch.utils import data

from asgrad.serving.trainers.shared_order import SharedOrderSampler, share_order

pytestmark = pytest.mark.slow


def make_sampler(size, index, n_workers):
    return SharedOrderSampler(data.RandomSampler(range(size)), 7, 0, lambda: (index, n_workers))


@pytest.mark.parametrize("seed", range(10))
def test_equal_workers_read_each_sample_once_per_epoch(seed):
    n_workers, share, n_epochs = np.random.default_rng(seed).integers(1, 9, 3).tolist()
    size = n_workers * share
    seen = []
    for index in range(n_workers):
        sampler = make_sampler(size, index, n_workers)
        seen += [row for _ in range(n_epochs) for row in sampler][: n_epochs * share]
    assert Counter(seen) == dict.fromkeys(range(size), n_epochs)


@pytest.mark.parametrize("n_first", [0, 13, 50, 90])
def test_two_workers_cover_an_epoch_at_any_speeds(n_first):
    first = islice(make_sampler(101, 0, 2), n_first)
    second = islice(make_sampler(101, 1, 2), 101 - n_first)
    assert sorted([*first, *second]) == list(range(101))


def test_epochs_differ_and_stay_permutations_while_workers_come():
    rng = np.random.default_rng(0)
    original = data.RandomSampler(range(50))
    sampler = SharedOrderSampler(original, 0, 0, lambda: (1, rng.integers(2, 6)))
    assert sorted(sampler) == list(range(50))
    sampler = make_sampler(50, 0, 2)
    assert list(sampler) != list(sampler)


@pytest.mark.parametrize(("drop_last", "length"), [(False, 4), (True, 3)])
def test_processes_divide_their_workers_order(drop_last, length):
    order = 2 * list(make_sampler(10, 1, 2))
    for rank in range(3):
        original = data.DistributedSampler(range(10), 3, rank, drop_last=drop_last)
        assert list(SharedOrderSampler(original, 7, 0, lambda: (1, 2))) == order[rank::3][:length]


def test_processes_stay_disjoint_when_a_worker_joins():
    seen = []

    def get_part():
        return 1, 2 if len(seen) < 16 else 3

    originals = [data.DistributedSampler(range(80), 2, rank) for rank in range(2)]
    samplers = [SharedOrderSampler(original, 7, 0, get_part) for original in originals]
    for rows in zip(*samplers, strict=True):
        seen.extend(rows)
    assert sorted(seen) == list(range(80))


def test_running_iterator_adopts_the_order_but_copies_do_not():
    loader = data.DataLoader(range(9), 9, shuffle=True)
    iterator = iter(loader)
    with share_order(loader, 1, 7, 0, lambda: (1, 3)):
        assert next(iterator).tolist() == list(make_sampler(9, 1, 3))
        assert type(copy.deepcopy(loader).batch_sampler.sampler) is data.RandomSampler
    assert loader.batch_sampler.sampler is loader.sampler


@pytest.mark.parametrize(
    "sampler",
    [
        data.SequentialSampler(range(4)),
        data.RandomSampler(range(4), replacement=True),
        data.RandomSampler(range(4), num_samples=2),
        data.WeightedRandomSampler([1, 2, 3, 4], 4),
        data.DistributedSampler(range(4), 2, 0),
    ],
)
def test_other_samplers_are_left_alone(sampler):
    loader = data.DataLoader(range(4), sampler=sampler)
    with share_order(loader, 1, 0, 0, lambda: (0, 2)):
        assert loader.batch_sampler.sampler is sampler
