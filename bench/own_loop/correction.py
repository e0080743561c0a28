"""What the gradient correction gains and costs, on small classifiers in virtual time.

Usage: ``python -m bench.own_loop.correction [--tasks NAME ...] [--seeds N ...]``

Each cell is the mean test accuracy with `own_data` set to False, None (the default) and True.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import tempfile
import time
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from sklearn.datasets import load_digits

import asgrad as ag
from bench.own_loop.threads import Costs, serve_threads
from bench.own_loop.trial import SLOWDOWNS
from bench.own_loop.virtual import EXCHANGE_COSTS, GPU_STEP

TASKS = ("clusters", "teacher", "digits")
SPLITS = ("iid", "dirichlet", "disjoint")
"""With "iid", each worker has a random quarter of the samples."""
OPTIMIZERS = {
    "adam": partial(torch.optim.Adam, lr=0.005, fused=True),
    "sgd": partial(torch.optim.SGD, lr=0.02, momentum=0.9, fused=True),
    "sgd-high": partial(torch.optim.SGD, lr=0.1, momentum=0.9, fused=True),
}
_STEP_SECONDS, _BATCH_SIZE, _WIDTH, _N_FEATURES = 0.05, 16, 64, 64


@dataclass(frozen=True)
class Case:
    """One run of four workers with unequal speeds."""

    task: str
    optimizer: str
    is_fast: bool
    """Whether steps are as fast as a GPU's beside a link of 10 Gbit/s, which gives long rounds."""
    split: str
    seed: int
    own_data: bool | None


@cache
def load_task(name: str) -> tuple[np.ndarray, np.ndarray]:
    """Return inputs and labels of ten classes in a random order. The last fifth is the test set."""
    random = np.random.default_rng(0)
    inputs = random.normal(size=(20_000, _N_FEATURES))
    if name == "digits":
        inputs, labels = load_digits(return_X_y=True)
        inputs = (inputs - inputs.mean(0)) / inputs.std()
    elif name == "clusters":
        clusters = random.integers(50, size=len(inputs))
        inputs += 0.5 * random.normal(size=(50, _N_FEATURES))[clusters]
        labels = clusters % 10
    else:
        hidden = np.tanh(inputs @ random.normal(size=(_N_FEATURES, 16)) / 4)
        labels = (hidden @ random.normal(size=(16, 10))).argmax(1)
    order = random.permutation(len(labels))
    return inputs[order].astype(np.float32), labels[order]


def assign_owners(labels: np.ndarray, split: str, seed: int) -> np.ndarray:
    """Return the worker of each sample."""
    random, n = np.random.default_rng(seed), len(SLOWDOWNS)
    if split == "disjoint":
        return (random.permutation(10) % n)[labels]
    shares = random.dirichlet([0.3] * n, 10) if split == "dirichlet" else np.full((10, n), 1 / n)
    return (random.random((len(labels), 1)) > shares.cumsum(1)[labels, :-1]).sum(1)


def train(case: Case, rank: int) -> None:
    """Train an MLP on one shard. Its gradient is written out, which is faster than autograd."""
    inputs, labels = (array[: len(array) * 4 // 5] for array in load_task(case.task))
    shard = np.flatnonzero(assign_owners(labels, case.split, case.seed) == rank)
    random = np.random.default_rng([case.seed, rank])
    shapes = (_N_FEATURES, _WIDTH), (_WIDTH, 10)
    w1, w2 = (random.normal(0, 0.07, shape).astype(np.float32) for shape in shapes)
    model = torch.nn.ParameterList(map(torch.from_numpy, (w1, w2)))
    for parameter in model:
        parameter.grad = torch.zeros_like(parameter)
    d_w1, d_w2 = (parameter.grad.numpy() for parameter in model)
    optimizer = OPTIMIZERS[case.optimizer](model.parameters())
    with ag.join(model, optimizer, reseed=False, samples_per_step=_BATCH_SIZE) as worker:
        worker.follow(lambda step: optimizer.defaults["lr"] * min(1, (1000 - step) / 300), 1000)
        while not worker.done:
            rows = shard[random.integers(len(shard), size=_BATCH_SIZE)]
            hidden = np.maximum(inputs[rows] @ w1, 0)
            logits = hidden @ w2
            errors = np.exp(logits - logits.max(1, keepdims=True))
            errors /= errors.sum(1, keepdims=True)
            errors[np.arange(_BATCH_SIZE), labels[rows]] -= 1
            d_w2[:] = hidden.T @ errors / _BATCH_SIZE
            d_w1[:] = inputs[rows].T @ (errors @ w2.T * (hidden > 0)) / _BATCH_SIZE
            time.sleep(_STEP_SECONDS * SLOWDOWNS[rank])
            optimizer.step()


def measure(case: Case) -> tuple[float, bool]:
    """Return the test accuracy in percent, and whether the run corrected its gradients."""
    costs, seconds = Costs(has_free_start=True), 20.0
    if case.is_fast:
        nanosecond, dim = _STEP_SECONDS / GPU_STEP, _WIDTH * (_N_FEATURES + 10)
        parts = {name: value * nanosecond for name, value in EXCHANGE_COSTS.items()}
        costs, seconds = Costs(per_byte=0.8 * nanosecond / dim, has_free_start=True, **parts), 40.0
    loops = [partial(train, case, rank) for rank in range(len(SLOWDOWNS))]
    options = {"until_time": seconds, "own_data": case.own_data, "keep_payloads": 0}
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch("asgrad.serving.server.server.RunServer._on_tick"),  # skip status.json
    ):
        run = serve_threads(Path(folder), loops, costs=costs, checkpoint_seconds=100, **options)
        w1, w2 = (tensor.numpy() for _, tensor in sorted(run.state_dict().items()))
    inputs, labels = (array[len(array) * 4 // 5 :] for array in load_task(case.task))
    accuracy = 100 * np.mean((np.maximum(inputs @ w1, 0) @ w2).argmax(1) == labels)
    return float(accuracy), any(worker.own_data_rule for worker in run.workers)


def main() -> None:
    """Print a row for each task, optimizer, speed and split."""
    parser = argparse.ArgumentParser(prog="bench.own_loop.correction")
    parser.add_argument("--tasks", nargs="+", default=TASKS, choices=TASKS)
    parser.add_argument("--seeds", nargs="+", default=range(3), type=int)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for row in itertools.product(arguments.tasks, OPTIMIZERS, (False, True), SPLITS):
        cells = []
        for own_data in (False, None, True):
            results = [measure(Case(*row, seed, own_data)) for seed in arguments.seeds]
            accuracies, corrected = zip(*results, strict=True)
            cells.append(f"{statistics.mean(accuracies):.1f} ({sum(corrected)} corrected)")
        task, optimizer, is_fast, split = row
        print(task, optimizer, "fast" if is_fast else "slow", split, *cells, sep="\t", flush=True)


if __name__ == "__main__":
    main()
