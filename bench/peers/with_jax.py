"""The workloads in JAX: `jit`, with `scan` over steps and `vmap` over stepsizes and models."""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bench.peers.workload import L2, N_WORKERS, Loop, Workload


def _forward(work: Workload, model: list, units: jax.Array) -> jax.Array:
    if work.model.kind == "softmax":
        return units @ model[0]
    if work.model.kind == "perceptron":
        *hidden, last = work.list_layers(model)
        for weights, bias in hidden:
            units = jax.nn.relu(units @ weights + bias)
        return units @ last[0] + last[1]
    units = units.reshape(-1, 28, 28, 1)
    for kernel, bias in (model[:2], model[2:4]):
        units = jax.lax.conv_general_dilated(
            units, kernel, (1, 1), "SAME", dimension_numbers=("NHWC", "OIHW", "NHWC")
        )
        units = jax.nn.relu(units + bias)
        units = jnp.maximum(units[:, ::2], units[:, 1::2])
        units = jnp.maximum(units[:, :, ::2], units[:, :, 1::2])
    units = jnp.moveaxis(units, 3, 1).reshape(len(units), -1)
    return units @ model[-2].T + model[-1]


def _score(work: Workload, model: list, images: jax.Array, labels: jax.Array) -> tuple[Any, Any]:
    """Return the loss and the accuracy."""
    logits = _forward(work, model, images)
    loss = -jnp.sum(jax.nn.one_hot(labels, 10) * jax.nn.log_softmax(logits)) / labels.size
    if work.model.kind == "softmax":
        loss += L2 / 2 * jnp.sum(model[0] ** 2)
    return loss, jnp.mean(logits.argmax(axis=1) == labels)


def _train(work: Workload, stepsize: jax.Array, images: jax.Array, labels: jax.Array) -> list:
    gradient = jax.grad(partial(_score, work), has_aux=True)

    def step(state: tuple, job: tuple) -> tuple[tuple, None]:
        model, stale, read = state
        worker, next_worker, rows = job
        slopes = gradient(stale, images[rows], labels[rows])[0]
        model = jax.tree.map(lambda part, slope: part - stepsize * slope, model, slopes)
        read = jax.tree.map(lambda table, part: table.at[worker].set(part), read, model)
        # A read before the write would make XLA copy the table.
        return (model, [table[next_worker] for table in read], read), None

    read = [jnp.repeat(part[None], N_WORKERS, axis=0) for part in work.start]
    jobs = work.workers, np.roll(work.workers, -1), work.batches
    # XLA's convolutions are many times slower inside a loop on a CPU.
    state, _ = jax.lax.scan(
        step, (work.start, work.start, read), jobs, unroll=work.model.kind == "cnn"
    )
    return state[0]


def make_jax_loop(work: Workload) -> Loop:
    """Return any of the models, compiled."""
    jax.config.update("jax_enable_x64", work.model.kind == "softmax")
    sizes = work.model
    training = jax.device_put(work.training)
    evaluated, test = (
        [
            jax.device_put([a[i : i + sizes.chunk] for a in part])
            for i in range(0, len(part[0]), sizes.chunk)
        ]
        for part in (work.evaluated, work.test)
    )
    score = partial(_score, work)
    objective = jax.value_and_grad(score, has_aux=True) if work.model.kind == "softmax" else score
    train_all, score_all, objective_all = (
        jax.jit(jax.vmap(function, (0, None, None)))
        for function in (partial(_train, work), score, objective)
    )

    def train(stepsizes: np.ndarray) -> list:
        models = train_all(stepsizes.astype(work.start[0].dtype), *training)
        return [np.asarray(part)[:1] for part in models]

    def evaluate(model: list) -> float:
        models = jax.device_put([part.repeat(sizes.n_evaluated, axis=0) for part in model])
        jax.block_until_ready([score_all(models, *chunk) for chunk in test])
        totals = objective_all(models, *evaluated[0])
        for chunk in evaluated[1:]:
            totals = jax.tree.map(jnp.add, totals, objective_all(models, *chunk))
        return float(jax.tree.leaves(jax.block_until_ready(totals))[0][0]) / len(evaluated)

    return Loop(train, evaluate, sizes.n_evaluated, shares_batches=True)
