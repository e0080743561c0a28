"""Loaders and schedulers that Accelerate has prepared. The ranks run one after the other."""

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler

from asgrad.serving.worker.reseeding import reseed_distributed_samplers, reseed_loaders
from asgrad.serving.worker.schedule import FollowingScheduler

pytestmark = pytest.mark.slow

accelerate = pytest.importorskip("accelerate")
DATA = torch.arange(24)


@pytest.fixture(autouse=True)
def reset_state():
    yield
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)


def read_epoch(kind, key, rank, n_processes, n_ranks):
    """Return the samples that one process of a seeded script reads after joining with `key`."""
    torch.manual_seed(0)
    original = DataLoader(DATA, 4, shuffle=True)
    if kind == "batches":
        original = DataLoader(DATA, None, sampler=BatchSampler(RandomSampler(DATA), 4, False))
    loader = accelerate.data_loader.prepare_data_loader(
        original, None, n_processes, rank, use_seedable_sampler=kind == "seedable"
    )
    if rank:  # only some ranks may keep it
        del original
    reseed_distributed_samplers(key, n_ranks)
    reseed_loaders(key)
    return torch.cat(list(loader)).tolist()


@pytest.mark.parametrize(
    ("kind", "n"), [("plain", 2), ("batches", 2), ("seedable", 2), ("seedable", 1)]
)
def test_workers_differ_and_their_ranks_cover_the_data(kind, n):
    first, second = (
        [sample for rank in range(n) for sample in read_epoch(kind, key, rank, n, n)]
        for key in (1, 2)
    )
    assert first != second
    assert sorted(first) == sorted(second) == DATA.tolist()


@pytest.mark.parametrize("kind", ["plain", "seedable"])
def test_loader_that_is_divided_between_workers_keeps_its_order(kind):
    samples = read_epoch(kind, 1, 0, 2, n_ranks=1) + read_epoch(kind, 2, 1, 2, n_ranks=1)
    assert sorted(samples) == DATA.tolist()


@pytest.mark.parametrize("n_steps", [50, 100])
def test_follow_warns_if_it_would_run_half_of_the_schedule(n_steps, caplog):
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 100)
    prepared = accelerate.scheduler.AcceleratedScheduler(scheduler, optimizer)
    FollowingScheduler(prepared, n_steps).advance(0.5)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(1 - n_steps / 200)
    assert ("num_processes" in caplog.text) == (n_steps == 50)
