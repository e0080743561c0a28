"""Test accuracy after a worker with its own classes is lost, or the run is resumed.

Usage: ``python -m bench.own_loop.absence [--tasks NAME ...] [--events NAME ...] [--seeds N ...]``

Four workers of unequal speeds train an MLP with AdamW and the default options, in virtual time. An
event happens at 70% of the run, and strikes the worker whose rank is the seed modulo four.
"""

from __future__ import annotations

import argparse
import itertools
import math
import tempfile
import time
import warnings
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from torch import nn

import asgrad as ag
from bench.own_loop.correction import assign_owners, load_task
from bench.own_loop.threads import serve_threads
from bench.own_loop.trial import SLOWDOWNS, summarize

EVENTS = ("none", "failure", "hang", "departure", "restart", "nan", "resume", "late", "extension")
"""A restart, and the late return after a resume, take a tenth of the run. So does an extension."""
_STEP_SECONDS, _SECONDS, _BATCH_SIZE, _LR = 0.05, 40.0, 16, 0.003


@cache
def load(task: str) -> tuple[torch.Tensor, ...]:
    """Return the inputs and the labels for training, and then those for testing."""
    if task == "fashion":
        data = ag.problems.load("fashion-mnist")
        parts = [(p.features.astype("float32").toarray(), p.targets) for p in (data, data.test)]
    else:
        inputs, labels = load_task(task)
        n = len(labels) * 4 // 5
        parts = [(inputs[:n], labels[:n]), (inputs[n:], labels[n:])]
    return tuple(t for x, y in parts for t in (torch.tensor(x), torch.tensor(y).long()))


def make_model(task: str) -> nn.Module:
    """Return a new MLP."""
    return nn.Sequential(nn.Linear(load(task)[0].shape[1], 64), nn.ReLU(), nn.Linear(64, 10))


def train(task: str, split: str, seed: int, event: str, when: float, rank: int) -> None:
    """Train on one shard, and suffer `event` at the progress `when` if the seed selects `rank`."""
    torch.set_flush_denormal(True)  # the moments of dead units would slow every step down
    inputs, labels = load(task)[:2]
    shard = np.flatnonzero(assign_owners(labels.numpy(), split, seed) == rank)
    random = np.random.default_rng([seed, rank, int(100 * when)])
    event = event if rank == seed % len(SLOWDOWNS) else "none"
    time.sleep(_SECONDS / 10 if event == "late" else 0.0)
    torch.manual_seed(seed)
    model = make_model(task)
    optimizer = torch.optim.AdamW(model.parameters(), _LR, fused=True)
    options = {"reseed": False, "samples_per_step": _BATCH_SIZE}
    with suppress(InterruptedError), ag.join(model, optimizer, **options) as worker:
        while not worker.done:
            rows = shard[random.integers(len(shard), size=_BATCH_SIZE)]
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs[rows]), labels[rows]).backward()
            time.sleep(_STEP_SECONDS * SLOWDOWNS[rank])
            if worker.progress > when:
                if event in ("failure", "restart"):
                    raise InterruptedError
                if event == "departure":
                    break
                if event == "hang":
                    time.sleep(_SECONDS)
                if event == "nan":
                    next(model.parameters()).grad.fill_(math.nan)
                event = "none"
            optimizer.step()
    if event == "restart":
        train(task, split, seed, "late", when, rank)


def measure(task: str, split: str, seed: int, event: str, when: float) -> tuple[float, str]:
    """Return the test accuracy in percent, and the status of the run."""
    with (
        tempfile.TemporaryDirectory() as folder,
        warnings.catch_warnings(action="ignore"),
        mock.patch("asgrad.serving.server.server.RunServer._on_tick"),  # skip status.json
    ):

        def serve(event: str, when: float, **options: object) -> ag.serving.ServedRun:
            ranks = range(len(SLOWDOWNS))
            loops = [partial(train, task, split, seed, event, when, rank) for rank in ranks]
            options |= {"keep_payloads": 0, "checkpoint_seconds": 100}
            return serve_threads(Path(folder), loops, **options)

        if event in ("resume", "late"):  # the decay has not begun at the interruption
            serve("none", when, until_time=when * _SECONDS, decay=0.0)
            run = serve(event, 1.0, until_time=_SECONDS, decay=0.3, resume=True)
        else:
            run = serve(event, when, until_time=_SECONDS)
        if event == "extension":
            run = serve("none", 1.0, until_time=1.1 * _SECONDS, resume=True)
        model = make_model(task)
        model.load_state_dict(run.state_dict())
    inputs, labels = load(task)[2:]
    return 100 * (model(inputs).argmax(1) == labels).float().mean().item(), run.status


def main() -> None:
    """Print the mean accuracy, its range and the statuses for each task and event."""
    parser = argparse.ArgumentParser(prog="bench.own_loop.absence")
    parser.add_argument("--tasks", nargs="+", default=("digits", "fashion"))
    parser.add_argument("--events", nargs="+", default=EVENTS, choices=EVENTS)
    parser.add_argument("--seeds", nargs="+", default=range(4), type=int)
    parser.add_argument("--split", default="disjoint", choices=("disjoint", "dirichlet", "iid"))
    parser.add_argument("--when", default=0.7, type=float, help="The progress at the event.")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for task, event in itertools.product(arguments.tasks, arguments.events):
        run = partial(measure, task, arguments.split, event=event, when=arguments.when)
        accuracies, statuses = zip(*map(run, arguments.seeds), strict=True)
        each = " ".join(f"{accuracy:.1f}" for accuracy in accuracies)
        print(task, event, summarize(accuracies, ".1f"), each, *set(statuses), sep="\t", flush=True)


if __name__ == "__main__":
    main()
