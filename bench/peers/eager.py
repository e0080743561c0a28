"""The workloads as plain NumPy and PyTorch loops, one stepsize and one model at a time."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from bench.peers.workload import L2, N_WORKERS, Loop, Workload


def _train(
    work: Workload, start: list, gradient: Callable, step: Callable, stepsizes: np.ndarray
) -> list:
    """Run delayed SGD at each stepsize, and return the first final model."""
    finals = []
    for stepsize in stepsizes.tolist():
        model = start
        read = [start] * N_WORKERS
        for worker, rows in zip(work.workers.tolist(), work.batches, strict=True):
            slopes = gradient(read[worker], work.training[0][rows], work.training[1][rows])[1]
            model = [step(*pair, stepsize) for pair in zip(model, slopes, strict=True)]
            read[worker] = model
        finals.append(model)
    return finals[0]


def _evaluate(work: Workload, gradient: Callable, score: Callable, model: list) -> float:
    """Compute the test metrics and the training loss; for softmax also the gradient norm."""

    def chunks(samples: tuple[np.ndarray, np.ndarray]) -> Iterator[tuple[np.ndarray, ...]]:
        n_chunks = len(samples[0]) // work.model.chunk
        return zip(*(np.split(array, n_chunks) for array in samples), strict=True)

    for chunk in chunks(work.test):
        score(model, *chunk)
    compute = gradient if work.model.kind == "softmax" else score
    losses, extras = zip(*(compute(model, *chunk) for chunk in chunks(work.evaluated)), strict=True)
    if work.model.kind != "softmax":
        return float(np.mean(losses))
    (sum(slopes[0] for slopes in extras) ** 2).sum()
    return float(np.mean(losses) + L2 / 2 * float((model[0] ** 2).sum()))


def _step_numpy(part: np.ndarray, slope: np.ndarray, stepsize: float) -> np.ndarray:
    """Return part − stepsize · slope in the memory of `slope`; workers may still read `part`."""
    slope *= -stepsize
    slope += part
    return slope


def _step_torch(part: torch.Tensor, slope: torch.Tensor, stepsize: float) -> torch.Tensor:
    """Like `_step_numpy`."""
    return torch.add(part, slope, alpha=-stepsize, out=slope)


def _cross_entropy(logits: np.ndarray, labels: np.ndarray) -> tuple[float, np.ndarray]:
    """Return the mean cross-entropy, and its derivatives with respect to the logits."""
    shares = np.exp(logits - logits.max(axis=1, keepdims=True))
    shares /= shares.sum(axis=1, keepdims=True)
    own = np.arange(labels.size), labels
    loss = -np.log(shares[own]).mean()
    shares[own] -= 1
    return loss, shares / labels.size


def make_numpy_loop(work: Workload) -> Loop:
    """Return softmax or a perceptron with hand-written derivatives."""

    def forward(model: list, images: np.ndarray) -> tuple[list, np.ndarray]:
        units = [images]
        if work.model.kind == "softmax":
            return units, images @ model[0]
        *hidden, last = work.list_layers(model)
        for weights, bias in hidden:
            sums = units[-1] @ weights
            sums += bias
            units.append(np.maximum(sums, 0, out=sums))
        return units, units[-1] @ last[0] + last[1]

    def gradient(model: list, images: np.ndarray, labels: np.ndarray) -> tuple[float, list]:
        units, logits = forward(model, images)
        loss, outer = _cross_entropy(logits, labels)
        if work.model.kind == "softmax":
            return loss, [(outer.T @ images).T + L2 * model[0]]
        slopes: list[np.ndarray] = []
        for weights, _ in reversed(work.list_layers(model)):
            inputs = units.pop()
            product = outer.T @ inputs if work.is_transposed else inputs.T @ outer
            slopes = [product, outer.sum(axis=0), *slopes]
            if units:
                outer = (outer @ weights.T) * (inputs > 0)
        return loss, slopes

    def score(model: list, images: np.ndarray, labels: np.ndarray) -> tuple[float, Any]:
        logits = forward(model, images)[1]
        return _cross_entropy(logits, labels)[0], (logits.argmax(axis=1) == labels).sum()

    train = partial(_train, work, work.start, gradient, _step_numpy)
    return Loop(train, partial(_evaluate, work, gradient, score))


def make_torch_loop(work: Workload) -> Loop:
    """Return any of the models with `torch.nn.functional` and autograd."""

    def forward(model: list, images: np.ndarray) -> torch.Tensor:
        units = torch.from_numpy(images)
        if work.model.kind == "softmax":
            return units @ model[0]
        if work.model.kind == "perceptron":
            *hidden, last = work.list_layers(model)
            for weights, bias in hidden:
                units = torch.addmm(bias, units, weights).relu_()
            return torch.addmm(last[1], units, last[0])
        units = units.view(-1, 1, 28, 28).to(memory_format=torch.channels_last)
        for layer in (model[:2], model[2:4]):
            units = functional.max_pool2d(functional.conv2d(units, *layer, padding=1).relu(), 2)
        return functional.linear(units.flatten(1), *model[-2:])

    def gradient(model: list, images: np.ndarray, labels: np.ndarray) -> tuple[float, Any]:
        leaves = [part.detach().requires_grad_() for part in model]
        loss = functional.cross_entropy(forward(leaves, images), torch.from_numpy(labels))
        slopes = torch.autograd.grad(loss, leaves)
        return loss.item(), [slopes[0] + L2 * model[0]] if work.model.kind == "softmax" else slopes

    def score(model: list, images: np.ndarray, labels: np.ndarray) -> tuple[float, Any]:
        logits = forward(model, images)
        targets = torch.from_numpy(labels)
        return functional.cross_entropy(logits, targets).item(), (logits.argmax(1) == targets).sum()

    train = partial(_train, work, list(map(torch.tensor, work.start)), gradient, _step_torch)
    return Loop(train, partial(_evaluate, work, gradient, score))
