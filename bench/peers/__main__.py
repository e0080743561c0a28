"""Print the CPU time of a step and of an evaluation, beside the peers.

Usage: ``python -m bench.peers [--only MODEL ...]``; needs Linux, Fashion-MNIST and the extra bench.

The implementations take turns, and each counts with its fastest call. That is with one stepsize or
three, and for the peers' perceptrons with either orientation of the weights. The JAX loop uses
`jit`, `scan` over steps, and `vmap` over stepsizes and evaluated models.

- A step has 32 samples, or 50 for 784-200-200-10. Its time is per stepsize.
- An evaluation covers 10,000 test samples. Softmax, in float64, adds the loss and gradient on
  60,000 training samples. The networks, in float32, add the loss on 10,000. asgrad and JAX evaluate
  32 softmax models or eight perceptrons at once.
- The network 3072-128-10 has 3,000 random training samples and 3,000 test samples.
"""

from __future__ import annotations

import argparse
import os
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from threadpoolctl import threadpool_limits

import asgrad as ag
from asgrad.problems import Dataset
from bench.peers.eager import make_numpy_loop, make_torch_loop
from bench.peers.with_jax import make_jax_loop
from bench.peers.workload import (
    MODELS,
    Loop,
    make_asgrad_loop,
    make_dense_data,
    make_problem,
    make_workloads,
)
from bench.processor import describe_processor

_STEPSIZES = np.array([0.01, 0.005, 0.0025])
_PEERS = {"NumPy": make_numpy_loop, "PyTorch": make_torch_loop, "JAX": make_jax_loop}
_N_ROUNDS = 4  # the first one compiles
_N_EVALUATED_ROUNDS = 2


def _time(function: Callable, argument: Any) -> tuple[float, Any]:
    start = time.process_time()
    result = function(argument)
    return time.process_time() - start, result


def _make_loops(name: str, images: Dataset) -> list[tuple[str, Loop]]:
    """Return the implementations of the model `name`; a peer may have several."""
    model = MODELS[name]
    data = make_dense_data(model.n_dense) if model.n_dense else images
    problem = make_problem(model, data)
    workloads = make_workloads(model, problem, data)
    loops = [("asgrad", make_asgrad_loop(workloads[0], problem))]
    if model.hidden == (32,):  # the size of --problem mlp
        module = make_problem(model._replace(kind="mlp"), data)
        loops.append(("asgrad mlp", make_asgrad_loop(workloads[0], module)))
    for peer, make_loop in _PEERS.items():
        if (name, peer) != ("cnn", "NumPy"):
            loops += [(peer, make_loop(work)) for work in workloads]
    return loops


def _print_model(name: str, images: Dataset) -> None:
    """Measure and print one row per implementation of the model `name`."""
    loops = _make_loops(name, images)
    steps = defaultdict(list)
    evaluations = defaultdict(list)
    losses = {}
    for turn in range(_N_ROUNDS):
        for key, loop in loops:
            for count in (1, 3) if loop.shares_batches and name != "cnn" else (1,):
                seconds, model = _time(loop.train, _STEPSIZES[:count])
                steps[key].append(seconds / (count * MODELS[name].n_steps))
            if turn < _N_EVALUATED_ROUNDS:
                seconds, losses[key] = _time(loop.evaluate, model)
                evaluations[key].append(seconds / loop.n_evaluated)
    for key, loss in losses.items():
        print(
            f"{name:16}{key:12}step {min(steps[key]) * 1e6:6.0f} µs, "
            f"evaluation {min(evaluations[key]) * 1e3:6.1f} ms, loss {loss:.3f}"
        )
    for key in (key for key in losses if key not in _PEERS):
        step, evaluation = (
            min(seconds for peer in _PEERS for seconds in times[peer]) / min(times[key])
            for times in (steps, evaluations)
        )
        print(
            f"{name:16}speed of {key} over the best peer: "
            f"step {step:.2f}, evaluation {evaluation:.2f}",
            flush=True,
        )


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="bench.peers")
    parser.add_argument("--only", choices=MODELS, nargs="+", help="measure only these models")
    args = parser.parse_args()
    print(f"Processor: {describe_processor()}")
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})  # XLA has no other limit on its threads
    torch.set_num_threads(1)
    images = ag.problems.load("fashion-mnist")
    with threadpool_limits(1):
        for name in args.only or MODELS:
            _print_model(name, images)


if __name__ == "__main__":
    main()
