"""The models, data and delays that all implementations share, and asgrad's implementation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

import asgrad as ag
from asgrad.engine.replay import prepare
from asgrad.kernels.vectors import aligned_zeros
from asgrad.problems import Dataset, networks

N_WORKERS = 10
L2 = 1e-3
N_ROWS = 10_000  # test samples, and training samples in a network's evaluation


class Model(NamedTuple):
    """The size of a model, and of its measurements."""

    kind: str
    """The value of ``--problem``."""
    n_steps: int
    hidden: tuple[int, ...] = ()
    batch: int = 32
    n_evaluated: int = 8
    """The models that are evaluated together, where an implementation can."""
    chunk: int = 1000
    """Samples per forward pass of an evaluation."""
    n_dense: int = 0
    """The number of random features that replace the images, if any."""


MODELS = {
    "softmax": Model("softmax", 800, n_evaluated=32),
    "784-32-10": Model("perceptron", 500, (32,)),
    "784-64-10": Model("perceptron", 500, (64,)),
    "784-200-200-10": Model("perceptron", 150, (200, 200), batch=50),
    "3072-128-10": Model("perceptron", 120, (128,), n_dense=3072),
    "cnn": Model("cnn", 20, n_evaluated=1, chunk=100),
}


class Loop(NamedTuple):
    """An implementation of a workload."""

    train: Callable[[np.ndarray], Any]
    """Trains at each of some stepsizes, and returns the model of the first."""
    evaluate: Callable[[Any], float]
    """Computes the metrics of `compare` for `n_evaluated` copies of a model; returns the loss."""
    n_evaluated: int = 1
    shares_batches: bool = False
    """Whether several stepsizes may be faster together than in turn."""


@dataclass
class Workload:
    """Plain asynchronous SGD on one model, as arrays for a hand-written loop."""

    model: Model
    trace: ag.Trace
    workers: np.ndarray
    """The worker whose gradient each step applies."""
    batches: np.ndarray
    start: list[np.ndarray]
    training: tuple[np.ndarray, np.ndarray]
    evaluated: tuple[np.ndarray, np.ndarray]
    test: tuple[np.ndarray, np.ndarray]
    is_transposed: bool = False
    """Whether a perceptron's weights have the shape (outputs, inputs), as in PyTorch."""

    def list_layers(self, model: list) -> list[tuple[Any, Any]]:
        """Return a perceptron's weights, as views of shape (inputs, outputs), and its biases."""
        weights = [part.T if self.is_transposed else part for part in model[::2]]
        return list(zip(weights, model[1::2], strict=True))


def make_dense_data(n_features: int) -> Dataset:
    """Return 3,000 training and 3,000 test samples without zeros."""
    features = np.random.default_rng(0).standard_normal((2, 3000, n_features), np.float32)
    training, test = (ag.problems.load((part, part[:, :10].argmax(axis=1))) for part in features)
    return replace(training, test=test)


def make_problem(model: Model, data: Dataset) -> ag.Problem:
    """Return the problem of ``--problem KIND --split shared``."""
    options = {"n_workers": N_WORKERS, "split": "shared", "batch": model.batch}
    if model.kind == "softmax":
        return ag.problems.Softmax(data, regularization=L2, **options)
    if model.kind == "perceptron":
        return ag.problems.Perceptron(
            data, hidden=model.hidden, gradient_norm=False, evaluation_rows=N_ROWS, **options
        )
    return getattr(networks, model.kind)(data, **options)


def make_workloads(model: Model, problem: ag.Problem, data: Dataset) -> list[Workload]:
    """Return one `pure` run in each layout of the weights. The minibatches differ from asgrad's."""
    trace = ag.simulate("pure", "linear", n_workers=N_WORKERS, steps=model.n_steps)
    workers = trace.jobs.worker[trace.contributions.job].astype(np.int32)
    batches = np.random.default_rng(0).integers(data.targets.size, size=(workers.size, model.batch))
    training, test = (
        (part.features.toarray().astype(problem.dtype, copy=False), part.targets.astype(np.int64))
        for part in (data, data.test)
    )
    shapes = [(784, 10)] if model.kind == "softmax" else problem.shapes
    ends = np.cumsum([np.prod(shape) for shape in shapes])
    parts = np.split(problem.x0.astype(problem.dtype), ends[:-1])
    start = [part.reshape(shape) for part, shape in zip(parts, shapes, strict=True)]
    n_rows = None if model.kind == "softmax" else N_ROWS
    evaluated = training[0][:n_rows], training[1][:n_rows]
    work = Workload(model, trace, workers, batches, start, training, evaluated, test)
    if model.kind != "perceptron":
        return [work]
    return [work, replace(work, start=[part.T.copy() for part in start], is_transposed=True)]


def make_asgrad_loop(work: Workload, problem: ag.Problem) -> Loop:
    """Return asgrad's replay, and the evaluation that a replay calls."""
    prepared = prepare(work.trace, problem, 0)
    n_models = work.model.n_evaluated
    kernel = problem._get_replay_evaluation()

    def train(stepsizes: np.ndarray) -> np.ndarray:
        return ag.replay(work.trace, problem, stepsizes, prepared=prepared, threads=1).models[:, :1]

    def evaluate(model: np.ndarray) -> float:
        x = model.repeat(n_models, axis=1)
        metrics = np.empty((4, n_models))
        n_floats, n_picks = problem.workspace(n_models)
        scratch = aligned_zeros(n_floats, x.dtype)
        kernel(*prepared._data, x, metrics, np.empty_like(x), scratch, np.arange(n_picks))
        return metrics[0, 0]

    return Loop(train, evaluate, n_models, shares_batches=True)
