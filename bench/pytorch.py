"""PyTorch modules, against the plainest loops in PyTorch, and against themselves."""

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

N_ROWS, BATCH, PAIRS, TURNS = 512, 32, 5, 40
Clock = Callable[[], float]


@dataclass(frozen=True)
class Case:
    """A network by name, rows and steps of a measurement, and the goals by number of workers."""

    name: str
    steps: int
    goals: dict[int, float]


CASES = (
    Case("MLP", 1000, {1: 0.8}),
    Case("CNN", 200, {1: 0.95, 2: 1.3}),
    Case("ResNet-20", 8, {1: 0.97, 2: 1.9}),
    Case("transformer", 8, {1: 0.97, 2: 1.9}),
)


def module_and_rows(name: str) -> tuple[Any, tuple[torch.Tensor, torch.Tensor]]:
    """Return a network, and random rows for it."""
    import torch

    from asgrad.problems.networks import CNN, MLP, ResNet20

    if name == "transformer":
        tokens = torch.randint(2000, (N_ROWS, 32))
        return transformer(2000, 384), (tokens, tokens.roll(-1, dims=1))
    module, shape = {
        "MLP": (partial(MLP, 32), (64,)),
        "CNN": (CNN, (1, 8, 8)),
        "ResNet-20": (ResNet20, (3, 32, 32)),
    }[name]
    return module(), (torch.rand(N_ROWS, *shape), torch.randint(10, (N_ROWS,)))


def transformer(n_words: int, width: int) -> Any:
    """Return two layers that say which word comes next: 5.1 million parameters."""
    from torch import nn

    layer = nn.TransformerEncoderLayer(width, 6, 4 * width, dropout=0.0, batch_first=True)
    return nn.Sequential(
        nn.Embedding(n_words, width), nn.TransformerEncoder(layer, 2), nn.Linear(width, n_words)
    )


def loss(scores: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Return the cross-entropy of images, or of all words of all texts."""
    from torch import nn

    return nn.functional.cross_entropy(scores.reshape(-1, scores.shape[-1]), targets.reshape(-1))


def problem_of(module: Any, rows: Any, n_workers: int) -> ag.Problem:
    """Return the problem that asgrad trains."""
    from asgrad.problems.torch import TorchProblem

    return TorchProblem(module, loss, rows, n_workers=n_workers, batch=BATCH, evaluation_rows=32)


def plain(module: Any, rows: tuple[torch.Tensor, torch.Tensor], steps: int, clock: Clock) -> float:
    """Return steps a second of a loop that draws a batch, differentiates and steps."""
    import torch

    inputs, targets = rows
    parameters = list(module.parameters())
    start = clock()
    for _ in range(steps):
        picked = torch.randperm(N_ROWS)[:BATCH]
        value = loss(module(inputs[picked]), targets[picked])
        for part, slope in zip(parameters, torch.autograd.grad(value, parameters), strict=True):
            part.data.sub_(slope, alpha=1e-3)
    return steps / (clock() - start)


def free_loops(module: Any, rows: Any, steps: int, n_threads: int) -> float:
    """Return steps a second of so many plain loops at once, which share nothing: what the machine
    has for as many workers."""
    with ThreadPoolExecutor(n_threads) as threads:
        modules = [copy.deepcopy(module) for _ in range(n_threads)]
        return sum(threads.map(lambda own: plain(own, rows, steps, time.perf_counter), modules))


def live(problem: ag.Problem, steps: int, clock: Clock, workers: Any = None) -> float:
    """Return steps a second of `train`, without its beginning and its end."""
    moments: list[float] = []
    ag.train(
        problem, ag.methods.Pure(), 1e-3, steps=steps + steps // 10 + 1, evaluate_every=None,
        workers=workers or ag.Threads(), on_step=lambda step, now: moments.append(clock()),
    )  # fmt: skip
    return steps / (moments[-1] - moments[-1 - steps])


@contextmanager
def on_one_processor() -> Iterator[None]:
    """Keep this thread, and those that it starts, on one processor, where the system can: of a
    shared machine one may be a tenth slower than the other, for minutes."""
    if not hasattr(os, "sched_setaffinity"):
        yield
        return
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(allowed)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


def by_turns(
    problem: ag.Problem, loop: Callable[[], float], steps: int
) -> list[tuple[float, float]]:
    """Return steps a processor second of `train` on one worker, and what `loop` returns, in pairs.

    The run waits for the loop after every so many steps: a machine's pace changes within seconds by
    more than the two differ.
    """
    turn, stopped, resumed, rates = threading.Barrier(2, timeout=600), [], [], []

    def pause(step: int, now: float) -> None:
        if step % steps == 0:
            stopped.append(time.process_time())
            turn.wait()
            turn.wait()
            resumed.append(time.process_time())

    with on_one_processor(), ThreadPoolExecutor(1) as beside:
        options = {"steps": TURNS * steps + 1, "evaluate_every": None, "on_step": pause}
        beside.submit(ag.train, problem, "pure", 1e-3, **options)
        try:
            for _ in range(TURNS + 1):
                turn.wait()
                rates.append(loop())
                turn.wait()
        except BaseException:
            turn.abort()
            raise
    return list(zip(steps / np.subtract(stopped[1:], resumed[:-1]), rates[1:], strict=True))


def trained(case: Case, n_workers: int) -> dict[str, object]:
    """Compare `train` on threads with the plain loop; the ratio is the median over pairs.

    Both take turns, since others may be at work on the machine. What one worker does is measured in
    processor time for the same reason.
    """
    module, rows = module_and_rows(case.name)
    problem = problem_of(module, rows, n_workers)
    beside = ""
    if n_workers == 1:
        few = case.steps // 8
        pairs = by_turns(problem, partial(plain, module, rows, few, time.process_time), few)
    else:
        steps, clock = case.steps, time.perf_counter
        pairs, free = [], []
        for _ in range(PAIRS):
            pairs.append(
                (live(problem, n_workers * steps, clock), plain(module, rows, steps, clock))
            )
            free.append(free_loops(module, rows, steps, n_workers) / pairs[-1][1])
        beside = f"; free loops reach {statistics.median(free):.2f}×"
    rate, loop = (statistics.median(column) for column in zip(*pairs, strict=True))
    return {
        "job": f"train a PyTorch {case.name} on {n_workers} thread(s)",
        "asgrad": f"{rate:.1f} steps/s{beside}",
        "plain": f"{loop:.1f} steps/s (plain PyTorch)",
        "ratio": statistics.median(ours / theirs for ours, theirs in pairs),
        "goal": case.goals.get(n_workers),
    }


def compared() -> dict[str, object]:
    """Time `compare` on the digits beside the gradients that it computes, in processor time."""
    from asgrad.problems.networks import digits_cnn

    problem, stepsizes = digits_cnn(4), [0.01, 0.03, 0.1, 0.3]

    def seconds(steps: int) -> float:
        start = time.process_time()
        ag.compare(
            problem, ag.times.Linear(), [ag.methods.Pure()], steps=steps, stepsizes=stepsizes,
            seeds=1,
        )  # fmt: skip
        return time.process_time() - start

    seconds(10)  # kernels are loaded once
    steps, x = 500, problem.x0
    whole = seconds(steps)
    start = time.process_time()
    for draw in range(steps):
        problem.gradient(x, draw % 4, draw)
    gradients = (time.process_time() - start) * len(stepsizes)
    return {
        "job": f"compare a CNN over {len(stepsizes)} stepsizes, {steps} steps, in processor time",
        "asgrad": f"{whole:.1f} s",
        "plain": f"{gradients:.1f} s for its gradients alone",
        "ratio": gradients / whole,
        "goal": 0.5,
    }


def replayed() -> dict[str, object]:
    """Time a replay of ResNet-20 over 8 stepsizes, and over one after the other."""
    case = CASES[2]
    problem = problem_of(*module_and_rows(case.name), 4)
    trace = ag.simulate(ag.methods.Pure(), ag.times.Linear(), n_workers=4, steps=case.steps)
    stepsizes = 0.01 * 1.2 ** np.arange(8)

    def seconds(some: np.ndarray) -> float:
        start = time.process_time()
        ag.replay(trace, problem, some, evaluations=1)
        return time.process_time() - start

    seconds(stepsizes)  # whether lanes gain by each other is found out once
    pairs = [(seconds(stepsizes), sum(map(seconds, np.split(stepsizes, 8)))) for _ in range(3)]
    together, single = (statistics.median(column) for column in zip(*pairs, strict=True))
    return {
        "job": f"replay a PyTorch {case.name} over 8 stepsizes, in processor time",
        "asgrad": f"{together:.1f} s together",
        "plain": f"{single:.1f} s one by one",
        "ratio": statistics.median(one_by_one / ours for ours, one_by_one in pairs),
        "goal": 0.9,
    }


def on_ray() -> dict[str, object]:
    """Time ResNet-20 on two actors, and on two threads."""
    case = CASES[2]
    problem = problem_of(*module_and_rows(case.name), 2)
    steps, clock = 4 * case.steps, time.perf_counter
    pairs = [
        (live(problem, steps, clock, ag.Ray()), live(problem, steps, clock)) for _ in range(PAIRS)
    ]
    actors, threads = (statistics.median(column) for column in zip(*pairs, strict=True))
    return {
        "job": f"train a PyTorch {case.name} on Ray, 2 workers",
        "asgrad": f"{actors:.1f} steps/s",
        "plain": f"{threads:.1f} steps/s (threads)",
        "ratio": statistics.median(ours / theirs for ours, theirs in pairs),
        "goal": 0.77,
    }


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Measure small and large networks on one worker and on two, each with one torch thread."""
    import torch

    n_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        for case in CASES:
            for n_workers in (1, 2):
                yield trained(case, n_workers)
        yield compared()
        yield replayed()
        if find_spec("ray"):
            yield on_ray()
    finally:
        torch.set_num_threads(n_threads)
