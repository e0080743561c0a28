"""The models, data and delays that all implementations share, and asgrad's implementation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

import asgrad as ag
from asgrad.engine.replay import prepare
from asgrad.kernels.vectors import aligned_zeros
from asgrad.problems import Dataset, networks

N_WORKERS = 10
BATCH = 32
L2 = 1e-3
N_ROWS = 10_000  # test samples, and training samples in a network's evaluation


class Model(NamedTuple):
    """The size of a model, and of its measurements."""

    first_products: int
    """Multiplications per sample in the first layer, whose inputs need no gradient."""
    other_products: int
    n_steps: int
    n_evaluated: int
    """The models that are evaluated together, where an implementation can."""
    n_passes: int
    """Forward passes of one sample that an evaluation is worth."""
    chunk: int
    """Samples per forward pass of an evaluation."""

    @property
    def step_flops(self) -> int:
        """The floating-point operations of a gradient, zero pixels included."""
        return 2 * BATCH * (2 * self.first_products + 3 * self.other_products)

    @property
    def evaluation_flops(self) -> int:
        """The same for an evaluation."""
        return 2 * self.n_passes * (self.first_products + self.other_products)


MODELS = {
    "softmax": Model(784 * 10, 0, 800, 32, 2 * 60_000 + N_ROWS, 1000),
    "mlp": Model(784 * 32, 32 * 10, 800, 21, 2 * N_ROWS, 1000),
    "cnn": Model(784 * 16 * 9, 196 * 32 * 144 + 1568 * 10, 20, 1, 2 * N_ROWS, 100),
}


class Loop(NamedTuple):
    """An implementation of a workload."""

    train: Callable[[np.ndarray], Any]
    """Trains at each of some stepsizes, and returns the model of the first."""
    evaluate: Callable[[Any], float]
    """Computes the metrics of `compare` for `n_evaluated` copies of a model; returns the loss."""
    n_evaluated: int = 1


@dataclass
class Workload:
    """Plain asynchronous SGD on one model, as arrays for a hand-written loop."""

    name: str
    trace: ag.Trace
    workers: np.ndarray
    """The worker whose gradient each step applies."""
    batches: np.ndarray
    start: list[np.ndarray]
    training: tuple[np.ndarray, np.ndarray]
    evaluated: tuple[np.ndarray, np.ndarray]
    test: tuple[np.ndarray, np.ndarray]


def make_problem(name: str, data: Dataset) -> ag.Problem:
    """Return the problem of ``--problem NAME --split shared``."""
    options = {"n_workers": N_WORKERS, "split": "shared", "batch": BATCH}
    if name == "softmax":
        return ag.problems.Softmax(data, regularization=L2, **options)
    if name == "perceptron":
        return ag.problems.Perceptron(data, gradient_norm=False, evaluation_rows=N_ROWS, **options)
    return getattr(networks, name)(data, **options)


def make_workload(name: str, problem: ag.Problem, data: Dataset) -> Workload:
    """Return the work of one `pure` run on `problem`. The minibatches differ from asgrad's."""
    trace = ag.simulate("pure", "linear", n_workers=N_WORKERS, steps=MODELS[name].n_steps)
    workers = trace.jobs.worker[trace.contributions.job].astype(np.int32)
    batches = np.random.default_rng(0).integers(data.targets.size, size=(workers.size, BATCH))
    training, test = (
        (part.features.toarray().astype(problem.dtype, copy=False), part.targets.astype(np.int64))
        for part in (data, data.test)
    )
    if name == "softmax":
        start = [np.zeros((784, 10))]
        evaluated = training
    else:
        start = [part.detach().numpy() for part in problem.module_at(problem.x0).parameters()]
        evaluated = training[0][:N_ROWS], training[1][:N_ROWS]
    return Workload(name, trace, workers, batches, start, training, evaluated, test)


def make_asgrad_loop(work: Workload, problem: ag.Problem) -> Loop:
    """Return asgrad's replay, and the evaluation that a replay calls."""
    prepared = prepare(work.trace, problem, 0)
    n_models = MODELS[work.name].n_evaluated
    kernel = problem._get_replay_evaluation()

    def train(stepsizes: np.ndarray) -> np.ndarray:
        return ag.replay(work.trace, problem, stepsizes, prepared=prepared, threads=1).models[:, :1]

    def evaluate(model: np.ndarray) -> float:
        x = model.repeat(n_models, axis=1)
        metrics = np.empty((4, n_models))
        n_floats, n_picks = problem.workspace(n_models)
        scratch = aligned_zeros(n_floats, x.dtype)
        kernel(*prepared.packed, x, metrics, np.empty_like(x), scratch, np.arange(n_picks))
        return metrics[0, 0]

    return Loop(train, evaluate, n_models)
