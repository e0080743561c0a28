"""A sparsified ResNet-20 step against PyTorch's own Hogwild: ``python -m bench.hogwild``.

Both systems use Nesterov momentum per worker, the top 1% of the whole gradient with error feedback,
and cosine decay, on random images of 14 × 14 pixels. PyTorch's workers are processes that share the
parameters through `share_memory_`; asgrad's are threads. All figures are CPU times. Those of asgrad
include the whole call of `train`, and those of PyTorch only the workers' loops.
"""

from __future__ import annotations

import math
import time
from concurrent.futures import ProcessPoolExecutor

import numpy as np
import torch
from torch import Tensor, nn
from torch.multiprocessing import get_context
from torch.nn.functional import cross_entropy

import asgrad as ag
from asgrad.problems.torch import TorchProblem
from asgrad.problems.torch.architectures import ResNet20
from bench.processor import describe_processor

STEPSIZE = 0.01
MOMENTUM = 0.9
SHARE = 0.01
BATCH = 16
N_WORKERS = 2
N_STEPS = 150
N_ROUNDS = 3
GOAL = 1.1


def run_pytorch_worker(module: nn.Module, images: Tensor, labels: Tensor, n_steps: int) -> float:
    """Update the shared `module` without locks, and return the CPU seconds."""
    torch.set_num_threads(1)
    parameters = list(module.parameters())
    sizes = [parameter.numel() for parameter in parameters]
    momentum, residual = torch.zeros(2, sum(sizes))
    start = time.process_time()
    for step in range(n_steps):
        rows = torch.randint(len(labels), (BATCH,))
        loss = cross_entropy(module(images[rows]), labels[rows])
        gradient = torch.cat([part.flatten() for part in torch.autograd.grad(loss, parameters)])
        momentum.mul_(MOMENTUM).add_(gradient)
        residual.add_(gradient).add_(momentum, alpha=MOMENTUM)
        kept = torch.topk(residual.abs(), round(SHARE * len(residual)), sorted=False).indices
        update = gradient.zero_()
        update[kept] = residual[kept]
        residual[kept] = 0
        rate = STEPSIZE * (1 + math.cos(math.pi * step / n_steps)) / 2
        for parameter, part in zip(parameters, update.split(sizes), strict=True):
            parameter.data.sub_(part.view_as(parameter), alpha=rate)
    return time.process_time() - start


def time_pytorch(pool: ProcessPoolExecutor, data: tuple[Tensor, Tensor], n_steps: int) -> float:
    """Return the CPU milliseconds per step of PyTorch's processes."""
    module = ResNet20(grayscale=True).share_memory()
    share = n_steps // N_WORKERS
    workers = [pool.submit(run_pytorch_worker, module, *data, share) for _ in range(N_WORKERS)]
    return 1e3 * sum(worker.result() for worker in workers) / n_steps


def time_asgrad(problem: ag.Problem, n_steps: int) -> float:
    """Return the CPU milliseconds per step of asgrad's threads."""
    recipe = (
        f"hogwild+private-momentum:{MOMENTUM},nesterov=true"
        f"+top-k:share={SHARE},feedback=true+cosine:{n_steps}"
    )
    start = time.process_time()
    run = ag.train(problem, recipe, STEPSIZE, steps=n_steps, evaluate_every=None)
    return 1e3 * (time.process_time() - start) / run.trace.n_steps


def main() -> None:
    """Print the median and the range of alternating rounds, after one that warms up."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    data = torch.rand(4 * BATCH, 1, 14, 14), torch.randint(10, (4 * BATCH,))
    problem = TorchProblem(
        ResNet20(grayscale=True), cross_entropy, data, n_workers=N_WORKERS, split="shared",
        batch=BATCH, gradient_norm=False,
    )  # fmt: skip
    with ProcessPoolExecutor(N_WORKERS, get_context("spawn")) as pool:
        rounds = [
            (time_asgrad(problem, n_steps), time_pytorch(pool, data, n_steps))
            for n_steps in [10, *[N_STEPS] * N_ROUNDS]
        ]
    ours, theirs = np.transpose(rounds[1:])
    print(describe_processor())
    rows = {"asgrad, ms": ours, "PyTorch, ms": theirs, f"ratio, goal <= {GOAL}": ours / theirs}
    for name, values in rows.items():
        print(f"{name}: {np.median(values):.3g} ({values.min():.3g} to {values.max():.3g})")


if __name__ == "__main__":
    main()
