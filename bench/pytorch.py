"""PyTorch models: training against a plain PyTorch loop, and the cost of replay and Ray."""

from __future__ import annotations

import copy
import os
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import numpy as np

import asgrad as ag

if TYPE_CHECKING:
    import torch

N_SAMPLES, BATCH, N_PAIRS, N_ROUNDS = 512, 32, 5, 40
Clock = Callable[[], float]


@dataclass(frozen=True)
class Case:
    """A network name, the steps per measurement and the target speedup per worker count."""

    name: str
    steps: int
    goals: dict[int, float]


CASES = (
    Case("MLP", 1000, {1: 0.8}),
    Case("CNN", 200, {1: 0.95, 2: 1.3}),
    Case("ResNet-20", 8, {1: 0.97, 2: 1.9}),
    Case("transformer", 8, {1: 0.97, 2: 1.9}),
)


def make_module_and_data(name: str) -> tuple[Any, tuple[torch.Tensor, torch.Tensor]]:
    """Return the named network and random (inputs, targets) for it."""
    import torch

    from asgrad.problems.torch.architectures import CNN, MLP, ResNet20

    if name == "transformer":
        tokens = torch.randint(2000, (N_SAMPLES, 32))
        return make_transformer(2000, 384), (tokens, tokens.roll(-1, dims=1))
    module, shape = {
        "MLP": (partial(MLP, 32), (64,)),
        "CNN": (CNN, (1, 8, 8)),
        "ResNet-20": (ResNet20, (3, 32, 32)),
    }[name]
    return module(), (torch.rand(N_SAMPLES, *shape), torch.randint(10, (N_SAMPLES,)))


def make_transformer(vocab_size: int, width: int) -> Any:
    """Return a two-layer transformer for next-token prediction (5.1 million parameters here)."""
    from torch import nn

    layer = nn.TransformerEncoderLayer(width, 6, 4 * width, dropout=0.0, batch_first=True)
    return nn.Sequential(
        nn.Embedding(vocab_size, width),
        nn.TransformerEncoder(layer, 2),
        nn.Linear(width, vocab_size),
    )


def loss(scores: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Return the mean cross-entropy over all images or tokens."""
    from torch import nn

    return nn.functional.cross_entropy(scores.reshape(-1, scores.shape[-1]), targets.reshape(-1))


def make_problem(module: Any, dataset: Any, n_workers: int) -> ag.Problem:
    """Wrap a module and its dataset in a `TorchProblem`."""
    from asgrad.problems.torch import TorchProblem

    return TorchProblem(module, loss, dataset, n_workers=n_workers, batch=BATCH, evaluation_rows=32)


def measure_baseline(
    module: Any, dataset: tuple[torch.Tensor, torch.Tensor], steps: int, clock: Clock
) -> float:
    """Return the steps per second of a plain minibatch SGD loop."""
    import torch

    inputs, targets = dataset
    parameters = list(module.parameters())
    start = clock()
    for _ in range(steps):
        batch = torch.randperm(N_SAMPLES)[:BATCH]
        value = loss(module(inputs[batch]), targets[batch])
        for parameter, gradient in zip(
            parameters, torch.autograd.grad(value, parameters), strict=True
        ):
            parameter.data.sub_(gradient, alpha=1e-3)
    return steps / (clock() - start)


def measure_independent_loops(module: Any, dataset: Any, steps: int, n_threads: int) -> float:
    """Return the total steps per second of independent plain loops: the hardware's limit."""
    with ThreadPoolExecutor(n_threads) as threads:
        modules = [copy.deepcopy(module) for _ in range(n_threads)]
        return sum(
            threads.map(
                lambda replica: measure_baseline(replica, dataset, steps, time.perf_counter),
                modules,
            )
        )


def measure_train(problem: ag.Problem, steps: int, clock: Clock, workers: Any = None) -> float:
    """Return the steps per second of `train`, excluding startup and shutdown."""
    timestamps: list[float] = []
    ag.train(
        problem, ag.methods.Pure(), 1e-3, steps=steps + steps // 10 + 1, evaluate_every=None,
        workers=workers or ag.Threads(), on_step=lambda step, now: timestamps.append(clock()),
    )  # fmt: skip
    return steps / (timestamps[-1] - timestamps[-1 - steps])


@contextmanager
def pin_to_one_cpu() -> Iterator[None]:
    """Pin this thread and the threads that it starts to one CPU, if the platform allows it.

    On a shared machine, one CPU can be 10% slower than another for minutes.
    """
    if not hasattr(os, "sched_setaffinity"):
        yield
        return
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(allowed)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


def measure_interleaved(
    problem: ag.Problem, baseline: Callable[[], float], steps: int
) -> list[tuple[float, float]]:
    """Return pairs of (steps per CPU second of `train` on one worker, result of `baseline`).

    Training pauses every `steps` steps while `baseline` runs, because the machine's speed varies
    within seconds by more than the difference being measured.
    """
    barrier, stopped, resumed, rates = threading.Barrier(2, timeout=600), [], [], []

    def pause(step: int, now: float) -> None:
        if step % steps == 0:
            stopped.append(time.process_time())
            barrier.wait()
            barrier.wait()
            resumed.append(time.process_time())

    with pin_to_one_cpu(), ThreadPoolExecutor(1) as executor:
        options = {"steps": N_ROUNDS * steps + 1, "evaluate_every": None, "on_step": pause}
        executor.submit(ag.train, problem, "pure", 1e-3, **options)
        try:
            for _ in range(N_ROUNDS + 1):
                barrier.wait()
                rates.append(baseline())
                barrier.wait()
        except BaseException:
            barrier.abort()
            raise
    return list(zip(steps / np.subtract(stopped[1:], resumed[:-1]), rates[1:], strict=True))


def benchmark_train(case: Case, n_workers: int) -> dict[str, object]:
    """Compare `train` on threads with the plain loop. The speedup is the median over pairs.

    The two alternate to cancel the effect of other processes. For the same reason, a single worker
    is measured in CPU time.
    """
    module, dataset = make_module_and_data(case.name)
    problem = make_problem(module, dataset, n_workers)
    note = ""
    if n_workers == 1:
        round_steps = case.steps // 8
        pairs = measure_interleaved(
            problem,
            partial(measure_baseline, module, dataset, round_steps, time.process_time),
            round_steps,
        )
    else:
        steps, clock = case.steps, time.perf_counter
        pairs, limits = [], []
        for _ in range(N_PAIRS):
            pairs.append(
                (
                    measure_train(problem, n_workers * steps, clock),
                    measure_baseline(module, dataset, steps, clock),
                )
            )
            limits.append(
                measure_independent_loops(module, dataset, steps, n_workers) / pairs[-1][1]
            )
        note = f"; independent loops: {statistics.median(limits):.2f}×"
    rate, baseline = (statistics.median(column) for column in zip(*pairs, strict=True))
    return {
        "job": f"train a PyTorch {case.name} on {n_workers} thread(s)",
        "asgrad": f"{rate:.1f} steps/s{note}",
        "plain": f"{baseline:.1f} steps/s (plain PyTorch)",
        "ratio": statistics.median(a / b for a, b in pairs),
        "goal": case.goals.get(n_workers),
    }


def benchmark_compare() -> dict[str, object]:
    """Compare the CPU time of `compare` on the digits with that of its gradients alone."""
    from asgrad.problems.networks import digits_cnn

    problem, stepsizes = digits_cnn(4), [0.01, 0.03, 0.1, 0.3]

    def time_compare(steps: int) -> float:
        start = time.process_time()
        ag.compare(
            problem, ag.times.Linear(), [ag.methods.Pure()], steps=steps, stepsizes=stepsizes,
            seeds=1, protocol="grid",
        )  # fmt: skip
        return time.process_time() - start

    time_compare(10)  # load the kernels
    steps, x = 500, problem.x0
    total = time_compare(steps)
    start = time.process_time()
    for draw in range(steps):
        problem.gradient(x, draw % 4, draw)
    gradients = (time.process_time() - start) * len(stepsizes)
    return {
        "job": f"compare a CNN with {len(stepsizes)} stepsizes, {steps} steps, CPU time",
        "asgrad": f"{total:.1f} s",
        "plain": f"{gradients:.1f} s (gradients only)",
        "ratio": gradients / total,
        "goal": 0.5,
    }


def benchmark_replay() -> dict[str, object]:
    """Compare batched and sequential replay of ResNet-20 with 8 stepsizes."""
    case = CASES[2]
    problem = make_problem(*make_module_and_data(case.name), 4)
    trace = ag.simulate(ag.methods.Pure(), ag.times.Linear(), n_workers=4, steps=case.steps)
    stepsizes = 0.01 * 1.2 ** np.arange(8)

    def time_replay(subset: np.ndarray) -> float:
        start = time.process_time()
        ag.replay(trace, problem, subset, evaluations=1)
        return time.process_time() - start

    time_replay(stepsizes)  # the first replay measures whether batching is faster
    pairs = [
        (time_replay(stepsizes), sum(map(time_replay, np.split(stepsizes, 8)))) for _ in range(3)
    ]
    batched, sequential = (statistics.median(column) for column in zip(*pairs, strict=True))
    return {
        "job": f"replay a PyTorch {case.name} with 8 stepsizes, CPU time",
        "asgrad": f"{batched:.1f} s batched",
        "plain": f"{sequential:.1f} s sequential",
        "ratio": statistics.median(b / a for a, b in pairs),
        "goal": 0.9,
    }


def benchmark_ray() -> dict[str, object]:
    """Compare ResNet-20 training on two Ray actors and on two threads."""
    case = CASES[2]
    problem = make_problem(*make_module_and_data(case.name), 2)
    steps, clock = 4 * case.steps, time.perf_counter
    pairs = [
        (measure_train(problem, steps, clock, ag.Ray()), measure_train(problem, steps, clock))
        for _ in range(N_PAIRS)
    ]
    actors, threads = (statistics.median(column) for column in zip(*pairs, strict=True))
    return {
        "job": f"train a PyTorch {case.name} on Ray, 2 workers",
        "asgrad": f"{actors:.1f} steps/s",
        "plain": f"{threads:.1f} steps/s (threads)",
        "ratio": statistics.median(a / b for a, b in pairs),
        "goal": 0.77,
    }


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row per workload, with one torch thread per worker."""
    import torch

    n_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        for case in CASES:
            for n_workers in (1, 2):
                yield benchmark_train(case, n_workers)
        yield benchmark_compare()
        yield benchmark_replay()
        if find_spec("ray"):
            yield benchmark_ray()
    finally:
        torch.set_num_threads(n_threads)
