"""The cost of an aggregator and of a method's subclass, relative to the built-in method.

Times are CPU times on one thread: medians of interleaved runs, after one that warms up.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np

import asgrad as ag

N_CLIENTS = 50
N_ROUNDS = 40  # over all stepsizes
N_REPEATS = 7
N_ARRIVALS = 20_000


class Unchanged(ag.Aggregator):
    """FedAvg's rule, through both hooks."""

    def receive(self, server: Any, message: np.ndarray, job: Any) -> np.ndarray:
        """Return the message."""
        return message

    def direction(self, server: Any, total: np.ndarray) -> np.ndarray:
        """Return the mean."""
        return total


class Delegating(ag.methods.Buffered):
    """A subclass that only calls the built-in rule."""

    def arrive(self, server: Any, worker: int, read_step: int, *, scale: float = 1.0) -> None:
        """Pass the gradient on."""
        super().arrive(server, worker, read_step, scale=scale)


def measure(call: Callable[[Any], object], own: object, builtin: object) -> dict[str, object]:
    """Return the times of `call` on both arguments, and their ratio."""
    seconds = np.zeros((1 + N_REPEATS, 2))
    for row in seconds:
        for column, argument in enumerate((own, builtin)):
            start = time.process_time()
            call(argument)
            row[column] = time.process_time() - start
    ours, plain = np.median(seconds[1:], axis=0).tolist()
    return {
        "asgrad": f"{1e3 * ours:.1f} ms",
        "plain": f"{1e3 * plain:.1f} ms",
        "ratio": ours / plain,
    }


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield the costs of replaying with an aggregator, and of simulating a subclass."""
    rng = np.random.default_rng(0)
    data = rng.random((3000, 784)), rng.integers(10, size=3000)
    problem = ag.problems.Perceptron(data, hidden=[64], n_workers=N_CLIENTS, batch=32)
    simulate = partial(ag.simulate, times="sqrt", n_workers=N_CLIENTS)
    for n_local, rates in ((10, [1.0]), (10, [0.25, 0.5, 1.0, 2.0]), (1, [1.0])):
        fedavg = f"fedavg:concurrency=10,local_steps={n_local}"
        steps = N_ROUNDS // len(rates)
        traces = (simulate(recipe, steps=steps) for recipe in ((fedavg, Unchanged()), fedavg))
        replay = partial(ag.replay, problem=problem, stepsizes=rates, evaluations=0, threads=1)
        yield {
            "job": f"aggregator, 784-64-10, local steps: {n_local}, stepsizes: {len(rates)}",
            **measure(replay, *traces),
            "goal": 1.3 if n_local == 10 else None,
        }
    yield {
        "job": f"subclass of buffered, simulation of {N_ARRIVALS:,} jobs",
        **measure(partial(simulate, jobs=N_ARRIVALS), Delegating(), "buffered"),
        "goal": None,
    }
