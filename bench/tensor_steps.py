"""Replays of perceptrons on a CPU, here and in another checkout.

Usage: ``python -m bench.tensor_steps CHECKOUT``. Each checkout has one process, and the two take
turns. A figure is the ratio of the smallest CPU times of five replays on one thread, or of the peak
memory that a replay adds. Perceptrons at batch 32 are the worst case, because their gradients cost
little more than a step.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from functools import cache
from itertools import product
from pathlib import Path

import numpy as np

SIZES = {64: 600, 512: 120, 2048: 24}  # the gradients of a replay, by width
LOCAL = "+local-steps:n=3,stepsize=1e-4,pseudo_gradient=true,optimizer=adam"
RECIPES = {"pure": 1, "pure+clip:threshold=1+adam": 1, "sync+adam": 8, f"sync{LOCAL}+nesterov": 24}
"""The gradients per step, by recipe."""


def serve() -> None:
    """Answer each line of the input with the seconds and the added kilobytes of one replay."""
    import torch
    from torch import nn

    import asgrad as ag
    from asgrad._base.allocator import trim_heap
    from asgrad.problems.torch import TorchProblem

    @cache
    def build(width: int, torch_steps: bool) -> TorchProblem:
        hidden = nn.Linear(784, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()
        data = torch.randn(2048, 784), torch.randint(10, (2048,))
        options = {"n_workers": 8, "batch": 32, "torch_steps": torch_steps}
        module = nn.Sequential(*hidden, nn.Linear(width, 10))
        return TorchProblem(module, nn.functional.cross_entropy, data, **options)

    def read_peak() -> int:
        return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])

    torch.set_num_threads(1)
    for line in sys.stdin:
        width, recipe, torch_steps = line.split()
        problem, steps = build(int(width), torch_steps == "True"), SIZES[int(width)]
        trace = ag.simulate(recipe, "sqrt", n_workers=8, steps=steps // RECIPES[recipe])
        trim_heap()
        Path("/proc/self/clear_refs").write_text("5")  # the peak is now the resident size
        before, start = read_peak(), time.process_time()
        ag.replay(trace, problem, 1e-4, evaluations=0, threads=1)
        print(time.process_time() - start, read_peak() - before, flush=True)


def main(checkout: str) -> None:
    """Print this checkout's time and memory over those of `checkout`."""
    processes = [
        subprocess.Popen(
            [sys.executable, "-P", __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            text=True, env=os.environ | {"PYTHONPATH": str(root / "src")},
        )
        for root in (Path(__file__).parents[1], Path(checkout))
    ]  # fmt: skip

    def ask(process: subprocess.Popen, case: tuple) -> list[float]:
        print(*case, file=process.stdin, flush=True)
        return [float(word) for word in process.stdout.readline().split()]

    for case in [*product(SIZES, RECIPES, [True]), (64, "pure+clip:threshold=1+adam", False)]:
        found = np.array([[ask(process, case) for process in processes] for _ in range(5)])
        (seconds, _), (old_seconds, _) = found.min(0)
        memory, old_memory = np.median(found[..., 1], axis=0) / 1024
        print(
            "width {}, {:.30}, torch_steps={}:".format(*case),
            f"{seconds / old_seconds:.2f}× the time; {memory:.0f} MB against {old_memory:.0f}",
            flush=True,
        )
    for process in processes:
        process.communicate()


if __name__ == "__main__":
    main(sys.argv[1]) if sys.argv[1:] else serve()
