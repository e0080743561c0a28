"""Time the perceptron's steps and two short comparisons, here and in another checkout.

Usage: ``python -m bench.perceptron CHECKOUT [--only NAME ...]``; needs Linux and Fashion-MNIST.

All times are CPU times on one thread, without compilation. The checkout must tune as this one does.
`bench.peers` compares with other libraries.
"""

from __future__ import annotations

import json
import resource
import time
import timeit
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

import asgrad as ag
from bench.checkouts import ROOT, make_parser, run_workload
from bench.processor import describe_processor

_MODULE = "bench.perceptron"
_NETWORKS = [  # layers, batch size, share of nonzero features, steps
    ((64, 16, 10), 5, 0.5, 9600),
    ((784, 32, 10), 32, 0.5, 600),
    ((784, 64, 10), 32, 0.5, 480),
    ((784, 200, 200, 10), 50, 0.5, 96),
    ((3072, 128, 10), 32, 1.0, 72),
]
_N_ROWS = 3000
_N_MODELS = 16
_RATE = 0.01
_LOCAL_STEPS = f"sync+local-steps:n=12,stepsize={_RATE},pseudo_gradient=true"
_OPTIONS = {"threads": 1, "progress": False}


def _time(call: Callable[[], Any], repeats: int) -> float:
    return min(timeit.repeat(call, timer=time.process_time, number=1, repeat=repeats))


def _time_units() -> dict[str, float]:
    """Return the times of steps and evaluations on random data, with the overhead of `replay`."""
    results = {}
    rng = np.random.default_rng(0)
    for sizes, batch, density, n_steps in _NETWORKS:
        features = rng.standard_normal((_N_ROWS, sizes[0]), np.float32)
        features[rng.random(features.shape, np.float32) >= density] = 0
        labels = np.arange(_N_ROWS) % sizes[-1]
        problem = ag.problems.Perceptron(
            features, labels, hidden=sizes[1:-1], n_workers=1, batch=batch, gradient_norm=False
        )
        _packed = problem.packed("float32")  # keeps it cached between the replays
        units = {
            "step": ("pure", n_steps, _RATE, 0, n_steps),
            "step of 7 stepsizes": (
                "pure",
                n_steps // 4,
                _RATE / np.arange(1, 8),
                0,
                n_steps // 4 * 7,
            ),
            "local step": (_LOCAL_STEPS, n_steps // 12, 1.0, 0, n_steps),
            "evaluation": ("pure", _N_MODELS - 1, _RATE, _N_MODELS, _N_MODELS),
        }
        for unit, (recipe, jobs, rates, evaluations, count) in units.items():
            trace = ag.simulate(recipe, "fixed", n_workers=1, jobs=jobs, problem=problem)
            replay = partial(ag.replay, trace, problem, rates, evaluations=evaluations, threads=1)
            results[f"{'-'.join(map(str, sizes))}, {unit}, µs"] = 1e6 * _time(replay, 3) / count
    return results


def _make_problem(**options: Any) -> ag.Problem:
    """Return a 784-64-10 network on 10,000 training images."""
    data = ag.problems.load("fashion-mnist")
    training = data.features[:10_000], data.targets[:10_000]
    return ag.problems.Perceptron(
        training,
        test=data.test,
        hidden=[64],
        gradient_norm=False,
        evaluation_rows=_N_ROWS,
        **options,
    )


def _time_sync_and_pure() -> dict[str, float]:
    problem = _make_problem(n_workers=10, split="shared")
    compare = partial(ag.compare, problem, "linear", ["sync", "pure"], **_OPTIONS)
    compare(until_time=10, seeds=2, evaluations=2)  # compiles
    return {"sync and pure, s": _time(partial(compare, until_time=150, seeds=2), 1)}


def _time_fedbuff() -> dict[str, float]:
    problem = _make_problem(n_workers=100, split="dirichlet", alpha=0.3, equal=True, redraw_x0=True)
    options = {"metric": "accuracy", "validation": 0.2, **_OPTIONS}
    compare = partial(ag.compare, problem, "exponential:scale=sqrt", ["fedbuff:size=5"], **options)
    clients = "concurrency=10,epochs=1"
    compare(clients=clients, jobs=10, seeds=2, evaluations=2)  # compiles
    return {"FedBuff, s": _time(partial(compare, clients=clients, jobs=200, seeds=2), 1)}


_WORKLOADS = {"units": _time_units, "sync-pure": _time_sync_and_pure, "fedbuff": _time_fedbuff}


def print_workload(name: str) -> None:
    """Print the results of a workload as JSON, for whichever asgrad this process has imported."""
    results = _WORKLOADS[name]()
    results[f"{name}, peak memory, MiB"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(json.dumps(results))


def main() -> None:
    """Print the figures of both checkouts, and their ratios."""
    args = make_parser(_MODULE, _WORKLOADS).parse_args()
    print(f"Processor: {describe_processor()}")
    print(f"{'':42}{'this':>10}{'other':>10}{'ratio':>7}")
    for name in args.only or _WORKLOADS:
        others = run_workload(args.checkout, _MODULE, name)
        for key, this in run_workload(ROOT, _MODULE, name).items():
            other = others[key]
            print(f"{key:42}{this:10.1f}{other:10.1f}{this / other:7.2f}", flush=True)


if __name__ == "__main__":
    main()
