"""Print the CPU time of a step, an evaluation and a comparison's replays, beside the peers.

Usage: ``python -m bench.peers [--only MODEL ...] [--units-only]``; needs Linux and the extra bench.

asgrad's replays are timed inside `compare`. A peer's are the gradients and evaluations that this
comparison computed, times the peer's unit costs; for the MLP, the counts are the perceptron's. The
CNN's comparison would take over half an hour, so all its figures are such products.
"""

from __future__ import annotations

import argparse
import math
import os
import threading
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from threadpoolctl import threadpool_limits

import asgrad as ag
from asgrad.experiments.comparison import cost, executor
from bench.peers.eager import make_numpy_loop, make_torch_loop
from bench.peers.with_jax import make_jax_loop
from bench.peers.workload import MODELS, Loop, make_asgrad_loop, make_problem, make_workload
from bench.processor import describe_processor

_STEPSIZES = np.array([0.01, 0.005, 0.0025])
_PEERS = {"NumPy": make_numpy_loop, "PyTorch": make_torch_loop, "JAX": make_jax_loop}
_CORES = os.sched_getaffinity(0)


class _Replays(NamedTuple):
    """The work of a comparison, with evaluations counted as full ones."""

    gradients: float
    evaluations: float
    cpu_seconds: float


@cache
def _load_data() -> ag.problems.Dataset:
    return ag.problems.load("fashion-mnist")


@cache
def _get_problem(name: str) -> ag.Problem:
    return make_problem(name, _load_data())


def _time(call: Callable[[], Any]) -> tuple[float, Any]:
    """Return the least CPU time of two to five calls, and the result."""
    times: list[float] = []
    while len(times) < 2 or (len(times) < 5 and sum(times[1:]) < 1):
        start = time.process_time()
        result = call()
        times.append(time.process_time() - start)
    return min(times), result


@cache
def _run_comparison(name: str) -> _Replays:
    """Compare `sync` and `pure` on all cores; print the estimated and the actual duration."""
    replay_chunk = executor.replay_chunk
    problem = _get_problem(name)
    get_evaluation = type(problem)._get_replay_evaluation
    parts = []

    def get_counting(evaluated: ag.Problem, skips_test: bool = False) -> Callable:
        kernel = get_evaluation(evaluated, skips_test)
        share = evaluated.evaluation_cost / problem.evaluation_cost if name != "softmax" else 1

        def count(*arguments: np.ndarray) -> None:
            if threading.current_thread() is not threading.main_thread():  # not the cost estimate
                parts.append(_Replays(0, arguments[3].shape[1] * share / (1 + skips_test), 0))
            kernel(*arguments)

        return count

    def record(chunk: executor.ReplayChunk, *arguments: Any) -> Any:
        start = time.thread_time()
        result = replay_chunk(chunk, *arguments)
        seconds = time.thread_time() - start
        parts.append(_Replays(chunk.stepsizes.size * result.gradients[-1], 0, seconds))
        return result

    os.sched_setaffinity(0, _CORES)
    start = time.perf_counter()
    with (
        patch.object(executor, "replay_chunk", record),
        patch.object(type(problem), "_get_replay_evaluation", get_counting),
        patch.object(cost.ComparisonCost, "check", autospec=True) as check,
    ):
        ag.compare(problem, "linear", ["sync", "pure"], until_time=300, progress=False)
    total = _Replays(*np.sum(parts, axis=0))
    print(
        f"compare, {name}: {time.perf_counter() - start:.0f} s, estimated "
        f"{check.call_args.args[0].seconds:.0f} s; {total.gradients:.0f} gradients, "
        f"{total.evaluations:.0f} evaluations"
    )
    return total


def _measure_units(name: str, make_loop: Callable[[], Loop]) -> tuple[float, float, float]:
    """Return the seconds per step, at one or three stepsizes, and per evaluation; and the loss."""
    os.sched_setaffinity(0, {max(_CORES)})  # XLA has no other limit on its threads
    loop = make_loop()
    seconds, model = _time(partial(loop.train, _STEPSIZES[:1]))
    if name != "cnn":
        seconds = min(seconds, _time(partial(loop.train, _STEPSIZES))[0] / _STEPSIZES.size)
    evaluation, loss = _time(partial(loop.evaluate, model))
    return seconds / MODELS[name].n_steps, evaluation / loop.n_evaluated, loss


def _print_model(name: str, compares: bool) -> None:
    """Measure and print one row per implementation of the model `name`."""
    work = make_workload(name, _get_problem(name), _load_data())
    own = ["perceptron", "mlp"] if name == "mlp" else [name]
    loops = {key: partial(make_asgrad_loop, work, _get_problem(key)) for key in own}
    loops |= {key: partial(make, work) for key, make in _PEERS.items()}
    if name == "cnn":
        del loops["NumPy"]
    units = {key: _measure_units(name, make_loop) for key, make_loop in loops.items()}
    for key, (step, evaluation, loss) in units.items():
        total = math.nan
        if compares and key in own and name != "cnn":
            total = _run_comparison(key).cpu_seconds
        elif compares:
            counts = _run_comparison("softmax" if name == "softmax" else "perceptron")
            total = counts.gradients * step + counts.evaluations * evaluation
        print(
            f"{name:8}{'asgrad ' * (key in own) + key:18}"
            f"step {step * 1e6:6.0f} µs ({MODELS[name].step_flops / step / 1e9:2.0f} GFLOP/s), "
            f"evaluation {evaluation * 1e3:6.1f} ms "
            f"({MODELS[name].evaluation_flops / evaluation / 1e9:2.0f} GFLOP/s), "
            f"replays {total:4.0f} s, loss {loss:.3f}",
            flush=True,
        )


def main() -> None:
    """Print the speed of a BLAS product, and the table."""
    parser = argparse.ArgumentParser(prog="bench.peers")
    parser.add_argument("--only", choices=MODELS, nargs="+", help="measure only these models")
    parser.add_argument("--units-only", action="store_true", help="run no comparisons")
    args = parser.parse_args()
    print(f"Processor: {describe_processor()}")
    torch.set_num_threads(1)
    with threadpool_limits(1):
        for dtype in ("float32", "float64"):
            matrix = np.ones((1000, 1000), dtype)
            seconds, _ = _time(partial(np.matmul, matrix, matrix))
            print(f"BLAS product, {dtype}: {2 / seconds:.0f} GFLOP/s")
        for name in args.only or MODELS:
            _print_model(name, not args.units_only)


if __name__ == "__main__":
    main()
