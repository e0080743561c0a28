"""Time a replayed step of `ConvNet` against the same network in `TorchProblem` and in JAX.

Usage: ``python -m bench.convnet [--no-threads]``; needs Linux, PyTorch, JAX and Fashion-MNIST.

A step samples a batch, computes the gradient and updates the model, in float32 on one core. The
contestants take turns, and each figure is the least CPU time of seven replays. A rival gets its
faster form: `TorchProblem` with or without `fast_convolutions`, and a compiled `scan` with JAX's
convolution or with gathered patches. Last, a comparison runs on one thread and on two.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np

import asgrad as ag
from bench.processor import describe_processor

_CASES = [  # side, channels, hidden layers, batch size, steps
    (14, (16, 16), (), 8, 1000),
    (14, (16, 32), (), 32, 400),
    (28, (64, 128), (256,), 64, 20),
]
_N_IMAGES, _RATE, _REPEATS = 3000, 0.01, 7


def load_images(side: int) -> tuple[np.ndarray, np.ndarray]:
    """Return standardized images with `side` × `side` pixels, one per row, and their labels."""
    data, factor = ag.problems.load("fashion-mnist"), 28 // side
    images = data.features[:_N_IMAGES].toarray().reshape(-1, side, factor, side, factor)
    rows = images.mean((2, 4)).reshape(_N_IMAGES, -1)
    return (rows - rows.mean(0)) / rows.std(), data.targets[:_N_IMAGES].astype(np.int64)


def make_replay(problem: Any, n_steps: int) -> Callable[[], Any]:
    """Return a function that replays `n_steps` of four asynchronous workers."""
    trace = ag.simulate("pure", "fixed:1", n_workers=4, steps=n_steps)
    held = problem.packed("float32") if isinstance(problem, ag.problems.ConvNet) else None
    return lambda: (ag.replay(trace, problem, _RATE, evaluations=1, threads=1), held)


def make_torch_problem(net: Any, rows: np.ndarray, labels: np.ndarray, fast: bool) -> Any:
    """Return the architecture of `net` as a `TorchProblem`."""
    import torch
    from torch import nn

    from asgrad.problems.torch import TorchProblem

    torch.set_num_threads(1)
    layers: list[nn.Module] = []
    for n_in, n_out in pairwise((1, *net.channels)):
        layers += [nn.Conv2d(n_in, n_out, 3, stride=2, padding=1), nn.ReLU()]
    layers.append(nn.Flatten())
    for n_in, n_out in pairwise(net.sizes):
        layers += [nn.Linear(n_in, n_out), nn.ReLU()]
    images = torch.tensor(rows, dtype=torch.float32).view(-1, 1, *net.image_shape)
    return TorchProblem(
        nn.Sequential(*layers[:-1]), nn.functional.cross_entropy, (images, torch.tensor(labels)),
        n_workers=4, batch=net.batch, evaluation_rows=4, fast_convolutions=fast,
    )  # fmt: skip


def make_jax_loop(
    net: Any, rows: np.ndarray, labels: np.ndarray, n_steps: int, gathers: bool
) -> Callable[[], Any]:
    """Return a function that takes `n_steps` of SGD on the network `net` in JAX."""
    import jax
    import jax.numpy as jnp

    parts = np.split(net.x0, np.cumsum([np.prod(shape) for shape in net.shapes])[:-1])
    model = [jnp.asarray(p.reshape(s), "float32") for p, s in zip(parts, net.shapes, strict=True)]
    images, targets = (
        jnp.asarray(rows.reshape(-1, *net.image_shape, 1), "float32"),
        jnp.asarray(labels),
    )
    batches = jnp.asarray(np.random.default_rng(0).integers(len(rows), size=(n_steps, net.batch)))

    def convolve(units: Any, weights: Any) -> Any:
        if not gathers:
            filters, order = weights.reshape(3, 3, units.shape[3], -1), ("NHWC", "HWIO", "NHWC")
            return jax.lax.conv_general_dilated(
                units, filters, (2, 2), ((1, 1), (1, 1)), dimension_numbers=order
            )
        side, padded = units.shape[1], jnp.pad(units, ((0, 0), (1, 1), (1, 1), (0, 0)))
        shifts = [padded[:, y : y + side : 2, x : x + side : 2] for y, x in np.ndindex(3, 3)]
        return jnp.concatenate(shifts, -1) @ weights

    def loss(model: list, batch: Any) -> Any:
        units = images[batch]
        for layer, (weights, bias) in enumerate(zip(model[::2], model[1::2], strict=True)):
            is_dense = layer >= len(net.channels)
            sums = units.reshape(net.batch, -1) @ weights if is_dense else convolve(units, weights)
            units = jax.nn.relu(sums + bias)
        return -jax.nn.log_softmax(sums + bias)[jnp.arange(net.batch), targets[batch]].mean()

    def step(model: list, batch: Any) -> tuple[list, None]:
        return [
            p - _RATE * g for p, g in zip(model, jax.grad(loss)(model, batch), strict=True)
        ], None

    loop = jax.jit(lambda model, batches: jax.lax.scan(step, model, batches)[0])
    return lambda: jax.block_until_ready(loop(model, batches))


def _time(call: Callable[[], Any], clock: Callable[[], float] = time.process_time) -> float:
    start = clock()
    call()
    return clock() - start


def time_steps() -> None:
    """Print the time of a step in each case."""
    for side, channels, hidden, batch, n_steps in _CASES:
        rows, labels = load_images(side)
        net = ag.problems.ConvNet(
            rows, labels, channels=channels, hidden=hidden, image_shape=(side, side), n_workers=4,
            batch=batch, gradient_norm=False, evaluation_rows=4,
        )  # fmt: skip
        calls = [("ConvNet", make_replay(net, n_steps))]
        for flag in (False, True):
            module = make_torch_problem(net, rows, labels, flag)
            calls.append(("TorchProblem", make_replay(module, n_steps)))
            calls.append(("JAX", make_jax_loop(net, rows, labels, n_steps, flag)))
        best: dict[str, float] = {}
        for name, call in calls * _REPEATS:
            best[name] = min(best.get(name, np.inf), 1e6 * _time(call) / n_steps)
        cells = (f"{name} {t:.1f} µs ({t / best['ConvNet']:.2f}×)" for name, t in best.items())
        print(f"{side} × {side}, {channels=}, {hidden=}, {batch=}: {', '.join(cells)}", flush=True)


def time_threads() -> None:
    """Print how much faster a comparison is on two threads, by the wall clock."""
    net = ag.problems.ConvNet(
        load_images(14), image_shape=(14, 14), n_workers=8, split="shared", batch=8,
        gradient_norm=False, evaluation_rows=600,
    )  # fmt: skip
    goal = {"metric": "loss", "target": 0.6, "until_time": 500, "seeds": 12, "progress": False}
    compare = partial(ag.compare, net, "log-normal", ["sync", "pure"], **goal)
    times = [_time(partial(compare, threads=n), time.perf_counter) for n in (1, 2, 1, 2)]
    one, two = min(times[::2]), min(times[1::2])
    print(f"A comparison: {one:.1f} s on one thread, {two:.1f} s on two ({one / two:.2f}×)")


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--no-threads", action="store_true", help="omit the comparison")
    options, cores = parser.parse_args(), os.sched_getaffinity(0)
    print(describe_processor())
    os.sched_setaffinity(0, {min(cores)})  # otherwise the threads of JAX add CPU time
    time_steps()
    os.sched_setaffinity(0, cores)
    if not options.no_threads:
        time_threads()


if __name__ == "__main__":
    main()
