"""DiLoCo with `torch_steps=True` against a plain PyTorch loop: ``python -m bench.diloco``.

Both keep one fused AdamW per worker, and take Nesterov steps with the mean model difference. The
figures are medians of interleaved CPU times on one thread, including the setup of each run.
"""

from __future__ import annotations

import copy
import time
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

import asgrad as ag
from asgrad.problems.torch import TorchProblem
from bench.processor import describe_processor
from bench.pytorch import loss, make_transformer

N_WORKERS, N_LOCAL, N_SAMPLES, N_PAIRS = 4, 20, 512, 7
INNER, OUTER, GOAL = 1e-3, 0.7, 1.2
Data = tuple[Tensor, Tensor]


def make_cases() -> dict[str, tuple[nn.Module, Data, int, int]]:
    """Return each module with its random data, its batch size and its number of rounds."""
    layers = nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10)
    images = torch.rand(N_SAMPLES, 784), torch.randint(10, (N_SAMPLES,))
    tokens = torch.randint(500, (N_SAMPLES, 32))
    return {
        "MLP 784-200-200-10": (nn.Sequential(*layers), images, 32, 10),
        "transformer": (make_transformer(500, 96), (tokens, tokens.roll(-1, dims=1)), 8, 2),
    }


def train_plainly(module: nn.Module, data: Data, batch: int, n_rounds: int) -> None:
    """Run DiLoCo with workers that take turns on one copy of the module."""
    module, (inputs, targets) = copy.deepcopy(module), data
    local = list(module.parameters())
    shared = [part.detach().clone() for part in local]
    inner = [torch.optim.AdamW(local, INNER, weight_decay=0, fused=True) for _ in range(N_WORKERS)]
    outer = torch.optim.SGD(shared, OUTER, momentum=0.9, nesterov=True, foreach=True)
    for _ in range(n_rounds):
        total = [torch.zeros_like(part) for part in shared]
        for optimizer in inner:
            with torch.no_grad():
                torch._foreach_copy_(local, shared)
            for _ in range(N_LOCAL):
                rows = torch.randint(N_SAMPLES, (batch,))
                loss(module(inputs[rows]), targets[rows]).backward()
                optimizer.step()
                optimizer.zero_grad()
            with torch.no_grad():
                torch._foreach_add_(total, torch._foreach_sub(shared, local), alpha=1 / N_WORKERS)
        for part, difference in zip(shared, total, strict=True):
            part.grad = difference
        outer.step()


def measure(module: nn.Module, data: Data, batch: int, n_rounds: int) -> tuple[float, float]:
    """Return the loop's seconds per local step, and the time of the replay over the loop's."""
    problem = TorchProblem(module, loss, data, n_workers=N_WORKERS, batch=batch, torch_steps=True)
    work = f"local-steps:n={N_LOCAL},stepsize={INNER},pseudo_gradient=true,optimizer=adam"
    trace = ag.simulate(f"sync+{work}+nesterov", "fixed", n_workers=N_WORKERS, steps=n_rounds)
    functions = (
        partial(train_plainly, module, data, batch, n_rounds),
        partial(ag.replay, trace, problem, OUTER, evaluations=0, threads=1),
    )
    seconds = np.empty((1 + N_PAIRS, 2))
    for pair in seconds:
        for i, function in enumerate(functions):
            start = time.process_time()
            function()
            pair[i] = time.process_time() - start
    loop, replay = seconds[1:].T  # the first pair warms up
    return float(np.median(loop)) / (n_rounds * N_WORKERS * N_LOCAL), float(
        np.median(replay / loop)
    )


if __name__ == "__main__":
    print(describe_processor())
    torch.set_num_threads(1)
    torch.manual_seed(0)
    np.empty(30 << 20, np.uint8)  # glibc now keeps freed memory, so no loop pays for page faults
    for name, case in make_cases().items():
        step, ratio = measure(*case)
        size = sum(part.numel() for part in case[0].parameters())
        print(
            f"{name} ({size:,} parameters): loop {1e3 * step:.2f} ms per local step; "
            f"torch_steps takes {ratio:.2f}× that time (goal: at most {GOAL})",
            flush=True,
        )
