"""DiLoCo with a user's optimizer against a plain loop: ``python -m bench.inner_optimizer``.

Both keep one AdamW with two groups per worker, with warm-up, cosine decay, clipping and two
minibatches per step. The figures are medians of interleaved CPU times on one thread, including the
setup of each run.
"""

from __future__ import annotations

import copy
import math
import time
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

import asgrad as ag
from asgrad.problems.torch import TorchProblem
from bench.processor import describe_processor
from bench.pytorch import loss, make_transformer

N_WORKERS, N_LOCAL, N_BATCHES, BATCH, N_SAMPLES, N_PAIRS = 4, 20, 2, 8, 512, 5
INNER, OUTER, WARM_UP, GOAL = 1e-3, 0.7, 4, 1.1
ROUNDS = {48: 5, 192: 1}  # by width


def build(module: nn.Module, lr: float) -> torch.optim.Optimizer:
    """Return AdamW without weight decay on vectors."""
    matrices = {"params": [p for p in module.parameters() if p.ndim > 1]}
    vectors = {"params": [p for p in module.parameters() if p.ndim == 1], "weight_decay": 0.0}
    return torch.optim.AdamW([matrices, vectors], lr, betas=(0.9, 0.95), fused=True)


def train_plainly(module: nn.Module, data: tuple[Tensor, Tensor], n_rounds: int) -> None:
    """Run DiLoCo with workers that take turns on one copy of the module."""
    module, (inputs, targets) = copy.deepcopy(module), data
    local = list(module.parameters())
    shared = [part.detach().clone() for part in local]
    inner = [build(module, INNER) for _ in range(N_WORKERS)]
    outer = torch.optim.SGD(shared, OUTER, momentum=0.9, nesterov=True, foreach=True)
    for first in range(0, n_rounds * N_LOCAL, N_LOCAL):
        total = [torch.zeros_like(part) for part in shared]
        for optimizer in inner:
            with torch.no_grad():
                torch._foreach_copy_(local, shared)
            for index in range(first, first + N_LOCAL):
                for rows in torch.randint(N_SAMPLES, (N_BATCHES, BATCH)):
                    (loss(module(inputs[rows]), targets[rows]) / N_BATCHES).backward()
                nn.utils.clip_grad_norm_(local, 1.0)
                angle = math.pi * max(0, index - WARM_UP) / (n_rounds * N_LOCAL - WARM_UP)
                for group in optimizer.param_groups:
                    group["lr"] = INNER * min((index + 1) / WARM_UP, (1 + math.cos(angle)) / 2)
                optimizer.step()
                optimizer.zero_grad()
            with torch.no_grad():
                torch._foreach_add_(total, torch._foreach_sub(shared, local), alpha=1 / N_WORKERS)
        for part, difference in zip(shared, total, strict=True):
            part.grad = difference
        outer.step()


def measure(width: int, n_rounds: int) -> None:
    """Print the time of a replay over the loop's, without and with `torch_steps`."""
    module, tokens = make_transformer(500, width), torch.randint(500, (N_SAMPLES, 32))
    data = tokens, tokens.roll(-1, dims=1)
    clients = ag.Clients(
        optimizer=build, steps=N_LOCAL, stepsize=INNER, schedule=f"cosine:warm_up={WARM_UP}",
        clip=1.0, accumulate=N_BATCHES,
    )  # fmt: skip
    trace = ag.simulate(("sync+nesterov", clients), "fixed", n_workers=N_WORKERS, steps=n_rounds)
    functions = [partial(train_plainly, module, data, n_rounds)]
    for flag in False, True:
        options = {"n_workers": N_WORKERS, "batch": BATCH, "torch_steps": flag}
        problem = TorchProblem(module, loss, data, **options)
        functions.append(partial(ag.replay, trace, problem, OUTER, evaluations=0, threads=1))
    seconds = np.empty((1 + N_PAIRS, len(functions)))
    for row in seconds:
        for i, function in enumerate(functions):
            start = time.process_time()
            function()
            row[i] = time.process_time() - start
    default, on_tensors = np.median(seconds[1:, 1:] / seconds[1:, :1], axis=0)  # row 0 warms up
    print(
        f"{problem.dim:,} parameters: a replay takes {default:.2f}× the loop's time, and "
        f"{on_tensors:.2f}× with torch_steps (goal: at most {GOAL})",
        flush=True,
    )


if __name__ == "__main__":
    print(describe_processor())
    torch.set_num_threads(1)
    torch.manual_seed(0)
    np.empty(30 << 20, np.uint8)  # glibc now keeps freed memory, so no loop pays for page faults
    for case in ROUNDS.items():
        measure(*case)
