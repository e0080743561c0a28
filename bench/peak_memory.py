"""Peak memory of large models, in copies M of the model. The suite `memory` reports most rows.

``python -m bench.peak_memory`` prints those of `train` on threads.

Every scenario runs in a new process, and reads the peak resident set sizes from /proc. They include
pages that processes share. The peak of the same scenario with a tiny model is subtracted.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import numpy as np

import asgrad as ag
from asgrad.training.workers.base import Arrival, Job, RunContext, Session, Workers

_MODULE = "bench.peak_memory"
WIDTH, TINY_WIDTH = 768, 8
RECIPE = "rounds+int8+nesterov+download"


def count_parameters(width: int) -> int:
    """Return the size of `make_module(width)`: 80 million at width 768, about distilgpt2's."""
    return 64 * width * width + 6 * 12 * width * width + 6 * 8 * width


def read_peak(pid: int | str = "self") -> int:
    """Return the peak resident set size of a process in bytes."""
    return 1024 * int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])


class InstantWorkers(Workers):
    """Workers that return a new constant update at once, one at a time."""

    reads_current_model = True

    def open(self, context: RunContext) -> Session:
        """Return the session."""
        return InstantSession(context)


class InstantSession(Session):
    """The session of `InstantWorkers`."""

    def __init__(self, context: RunContext):
        self._dim, self._clock, self._jobs = context.problem.dim, context.clock, deque[Job]()

    def submit(self, job: Job, x: np.ndarray) -> bool:
        """Queue the job."""
        job.start_time = self._clock()
        self._jobs.append(job)
        return True

    def wait(self, until: float) -> list[Arrival]:
        """Return the oldest job's update."""
        return [Arrival(self._jobs.popleft(), np.full((self._dim, 1), 1e-3, np.float32))]

    def close(self) -> None:
        """Do nothing."""


class GeneratedStart(ag.problems.Remote):
    """A remote problem that does not keep x_0, as after the first worker has supplied it."""

    def __init__(self, dim: int, n_workers: int):
        super().__init__([np.zeros(1, np.float32)], n_workers)
        self.dim, self.shapes = dim, ((dim,),)

    @property
    def x0(self) -> np.ndarray:
        """The initial model."""
        return np.ones(self.dim, np.float32)


def run_server(width: int, n_workers: int) -> dict[str, int]:
    """Train with a checkpoint after every step, stop within a round, resume and finish."""
    problem = GeneratedStart(count_parameters(width), n_workers)
    with tempfile.TemporaryDirectory() as folder:
        for jobs in (n_workers + 1, 3 * n_workers):
            checkpoints = ag.Checkpoints(folder, steps=1, keep=1)
            ag.train(
                problem, RECIPE, 0.7, workers=InstantWorkers(), jobs=jobs, checkpoints=checkpoints,
                resume=checkpoints.has_checkpoint,
            )  # fmt: skip
    return {"server": read_peak()}


def make_module(width: int):
    """Return a network with a language model's proportions and tied embeddings, and its data."""
    import torch
    from torch import nn

    torch.manual_seed(0)
    layers = [nn.Embedding(64 * width, width)]
    for _ in range(6):
        layers += [nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)]
        layers += [nn.Linear(width, width, bias=i > 0) for i in range(4)]
    layers.append(nn.Linear(width, 64 * width, bias=False, device="meta"))
    layers[-1].weight = layers[0].weight
    return nn.Sequential(*layers), tuple(torch.randint(64 * width, (2, 32)))


def run_plain(width: int) -> dict[str, int]:
    """Run an ordinary AdamW loop."""
    import torch

    module, (inputs, targets) = make_module(width)
    optimizer = torch.optim.AdamW(module.parameters())
    for _ in range(3):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(module(inputs[:8]), targets[:8]).backward()
        optimizer.step()
    return {"plain": read_peak()}


def run_threads(width: int, n_workers: int, has_adam: int) -> dict[str, int]:
    """Build a `TorchProblem` and train it on threads, keeping the user's module alive."""
    import torch

    from asgrad.problems.torch import TorchProblem

    module, data = make_module(width)
    loss = torch.nn.functional.cross_entropy
    problem = TorchProblem(module, loss, data, n_workers=n_workers, batch=8)
    ag.train(problem, "pure+adam" if has_adam else "pure", 1e-4, steps=12)
    return {"train": read_peak()}


def run_ray(width: int) -> dict[str, int]:
    """Build a `TorchProblem` and train it on two Ray workers, keeping the user's module alive."""
    import torch

    from asgrad.problems.torch import TorchProblem

    module, data = make_module(width)
    loss = torch.nn.functional.cross_entropy
    problem = TorchProblem(module, loss, data, n_workers=2, batch=8)
    peaks, sessions = {"construction": read_peak()}, []

    def read_workers(step: int, now: float) -> None:
        peaks["worker"] = max(map(read_peak, sessions[0].pids))

    ag.train(
        problem, "pure", 0.01, workers=ag.Ray(), steps=12, on_open=sessions.append,
        on_step=read_workers,
    )  # fmt: skip
    return peaks | {"driver": read_peak()}


def measure(scenario: str, *arguments: int, width: int = WIDTH) -> dict[str, float]:
    """Return the peaks of the function named `scenario`, in copies of the model."""

    def run_process(width: int) -> dict[str, int]:
        command = [sys.executable, "-m", _MODULE, scenario, *map(str, (width, *arguments))]
        output = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
        return json.loads(output.splitlines()[-1])

    large, tiny = run_process(width), run_process(TINY_WIDTH)
    return {name: (large[name] - tiny[name]) / (4 * count_parameters(width)) for name in large}


def measure_peaks(width: int = WIDTH) -> Iterator[dict[str, object]]:
    """Yield one row per process. A ratio is the limit divided by the peak."""

    def make_row(
        job: str, peak: float, limit: float, baseline: str = "", width: int = width
    ) -> dict[str, object]:
        return {
            "job": f"peak memory, {count_parameters(width) / 1e6:.0f}M parameters: {job}",
            "asgrad": f"{peak:.2f} M",
            "plain": baseline or f"limit {limit:g} M",
            "ratio": limit / peak,
            "goal": 1.0,
        }

    if sys.platform != "linux":
        return
    for n_workers in (2, 16):  # a quarter of the size, because every step is written to the disk
        peak = measure("run_server", n_workers, width=width // 2)["server"]
        yield make_row(f"server without transport, {n_workers} workers", peak, 5.5, "", width // 2)
    if find_spec("torch") and find_spec("ray"):
        plain, peaks = measure("run_plain", width=width)["plain"], measure("run_ray", width=width)
        baseline = f"AdamW loop {plain:.2f} M + 3 M"
        yield make_row("TorchProblem, Ray worker", peaks["worker"], plain + 3, baseline)
        yield make_row("TorchProblem, construction", peaks["construction"], 7)
        yield make_row("TorchProblem, Ray driver", peaks["driver"], 7)


def print_threads() -> None:
    """Print the peaks of `train` on threads."""
    for n_workers, has_adam in ((1, 0), (2, 0), (2, 1)):
        peak = measure("run_threads", n_workers, has_adam)["train"]
        print(f"pure{'+adam' * has_adam} on {n_workers} thread(s): {peak:.1f} M", flush=True)


if __name__ == "__main__":
    if sys.argv[1:]:
        print(json.dumps(globals()[sys.argv[1]](*map(int, sys.argv[2:]))))
    else:
        print_threads()
