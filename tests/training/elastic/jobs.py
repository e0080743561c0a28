"""Functions that the launched test processes import and run."""

from __future__ import annotations

import os
import signal
import sys
import time
import warnings
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import asgrad as ag

if "pytest" not in sys.modules:  # pytest sets the filters for all tests
    warnings.simplefilter("error")


def network(seed: int = 0) -> nn.Sequential:
    """Three layers, whose gradients are sent in the order 4, 2, 0."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), Pause(), nn.Linear(8, 3))


class Pause(nn.Module):
    """Tanh whose backward pass sleeps in process 1."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if x.requires_grad and dist.is_initialized() and dist.get_rank() == 1:
            x.register_hook(lambda _: time.sleep(0.01))
        return torch.tanh(x)


class IrregularNetwork(nn.Module):
    """Module with tied, uncalled, occasionally used, unused and frozen weights."""

    def __init__(self) -> None:
        super().__init__()
        self.into = nn.Linear(6, 8)
        self.norm = nn.BatchNorm1d(8)
        self.attention = nn.MultiheadAttention(8, 2, batch_first=True)  # never calls out_proj
        self.again = nn.Linear(6, 8)
        self.again.weight = self.into.weight
        self.occasional = nn.Linear(8, 8)
        self.never = nn.Linear(2, 2)
        self.frozen = nn.Linear(8, 8).requires_grad_(False)
        self.out = nn.Linear(8, 3)
        self.step = 0

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        x = self.norm(torch.tanh(self.into(inputs)) + self.again(inputs))
        x = x + self.attention(x[None], x[None], x[None], need_weights=False)[0][0]
        if (self.step + dist.get_rank()) % 3 == 0:
            x = x + self.occasional(x)
        self.step += 1
        return self.out(self.frozen(x))


def batch(step: int, process: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a batch determined by step and process."""
    rng = torch.Generator().manual_seed(1000 * step + process)
    inputs = torch.randn(16, 6, generator=rng)
    return inputs, inputs[:, :3].argmax(1)


def get_arrays(module: nn.Module) -> list:
    """Return parameters and buffers."""
    return [tensor.detach().numpy() for tensor in module.state_dict().values()]


def train(make, rule: str | None, steps: int, settings: dict, backward: int = 1):
    """Return the final model and statistics; use DDP if `rule` is None."""
    torch.manual_seed(dist.get_rank())
    module = make()
    optimizer = torch.optim.SGD(module.parameters(), **settings)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 7, 0.5)
    if rule is None:
        model = DistributedDataParallel(module, find_unused_parameters=make is IrregularNetwork)
        no_sync = model.no_sync
    else:
        model = module
        scheduler = ag.elastic.Scheduler(module, optimizer, rule, timeout=120)
        no_sync = scheduler.no_sync
    for step in range(steps):
        optimizer.zero_grad()
        for part in range(backward):
            inputs, targets = batch(step * backward + part, dist.get_rank())
            with nullcontext() if part == backward - 1 else no_sync():
                nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        schedule.step()
    record = None if rule is None else scheduler.finish()
    return get_arrays(module), record


def compare_with_ddp(cases: list) -> list:
    """Return the models of the Scheduler and of DDP for each case."""
    return [
        (train(make, "norm-bounded:beta=1", 20, *more)[0], train(make, None, 20, *more)[0])
        for make, *more in cases
    ]


def train_all(cases: list) -> list:
    """Return the result for each network and rule."""
    settings = {"lr": 0.1, "momentum": 0.5}
    return [train(make, rule, 50, settings) for make, rule in cases]


def train_both(compared: list, trained: list) -> tuple[list, list]:
    """Run `compare_with_ddp` and `train_all` in one launch."""
    return compare_with_ddp(compared), train_all(trained)


def lose_a_process(how: str) -> None:
    """Train until process 1 is gone."""
    module = network()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    scheduler = ag.elastic.Scheduler(module, optimizer, timeout=2 if how == "hangs" else 120)
    for step in range(6):
        inputs, targets = batch(step, dist.get_rank())
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(module(inputs), targets)
        if step == 3 and dist.get_rank() == 1:
            if how == "is killed":
                os.kill(os.getpid(), signal.SIGKILL)
            if how == "hangs":
                time.sleep(600)
            if how == "ends":
                break
        loss.backward()
        optimizer.step()
    scheduler.finish()


def raise_value_error() -> None:
    """Raise a user-defined error."""
    raise ValueError("no more data")


def report_sigint() -> None:
    """Print whether SIGINT is blocked, then hang."""
    print(signal.SIGINT in signal.pthread_sigmask(signal.SIG_BLOCK, ()), flush=True)
    time.sleep(600)
