"""Two SGD loops of equal length on disjoint classes, of which the slower one finishes alone."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

import torch

import asgrad as ag

STEP_SECONDS = (0.01, 0.04)
_N_STEPS = 150


def _make_inputs(labels: torch.Tensor, generator: torch.Generator) -> torch.Tensor:
    return torch.eye(4)[labels] + 1 + 0.2 * torch.randn(len(labels), 4, generator=generator)


def train(rank: int, seed: int, wait_for_others: Callable[[], None] = lambda: None) -> None:
    """Train on the classes 2 `rank` and 2 `rank` + 1, with a cosine schedule."""
    torch.manual_seed(seed)
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, _N_STEPS)
    generator = torch.Generator().manual_seed(1000 * seed + rank)
    wait_for_others()
    with ag.join(model, optimizer, reseed=False):
        for _ in range(_N_STEPS):
            labels = 2 * rank + torch.randint(2, (32,), generator=generator)
            optimizer.zero_grad()
            outputs = model(_make_inputs(labels, generator))
            torch.nn.functional.cross_entropy(outputs, labels).backward()
            time.sleep(STEP_SECONDS[rank])
            optimizer.step()
            schedule.step()


def score(run: ag.serving.ServedRun) -> float:
    """Return the lower of the accuracies on the two workers' classes."""
    state = run.state_dict()
    labels = torch.arange(2000) % 4
    inputs = _make_inputs(labels, torch.Generator().manual_seed(999))
    is_right = ((inputs @ state["weight"].T + state["bias"]).argmax(1) == labels).float()
    return min(is_right[labels < 2].mean().item(), is_right[labels >= 2].mean().item())


def _meet() -> None:
    """Start together, however long the imports take."""
    folder = Path(sys.argv[2])
    (folder / f"ready{os.environ['ASGRAD_RANK']}").touch()
    while len(list(folder.glob("ready*"))) < len(STEP_SECONDS):
        time.sleep(0.01)


if __name__ == "__main__":
    train(int(os.environ["ASGRAD_RANK"]), int(sys.argv[1]), _meet)
