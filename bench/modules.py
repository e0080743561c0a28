"""PyTorch modules in a replay against a tuned eager loop: ``python -m bench.modules``.

The loop keeps images channels-last, updates all parameters in one call, and stores no stale
models. All figures are CPU times on one thread. It needs Linux and Fashion-MNIST.

``python -m bench.modules adamw`` measures only the rows with clipping and AdamW, which download two
models with `transformers`.
"""

from __future__ import annotations

import copy
import re
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import asgrad as ag
from asgrad._base.allocator import trim_heap
from asgrad.problems.networks import cnn
from asgrad.problems.torch import TorchProblem
from asgrad.problems.torch.architectures import CNN, LeNet, ResNet20
from bench.peak_memory import read_peak
from bench.processor import describe_processor

STEPSIZE = 0.01
BATCH = 32
N_SAMPLES = 512
N_ROUNDS = 7
ADAMW = "pure+clip:threshold=1+adam:weight_decay=0.01,decoupled=true"


class Case(NamedTuple):
    """A module, its data, and the steps per measurement."""

    module: nn.Module
    data: tuple[Tensor, Tensor]
    n_steps: int

    @property
    def has_images(self) -> bool:
        """Whether the module is convolutional."""
        return bool(self.data[0].ndim == 4)


class LastToken(nn.Module):
    """Selects the last position of an LSTM's or a transformer's output."""

    def forward(self, outputs: Any) -> Tensor:
        """Return the shape (batch, features)."""
        return (outputs[0] if isinstance(outputs, tuple) else outputs)[:, -1]


def make_stack(*sizes: int) -> nn.Sequential:
    """Return linear layers with ReLUs between them."""
    layers = [layer for pair in pairwise(sizes) for layer in (nn.Linear(*pair), nn.ReLU())]
    return nn.Sequential(*layers[:-1])


def make_cases() -> dict[str, Case]:
    """Return the cases. Color images and tokens are random."""
    images = ag.problems.load("fashion-mnist")
    pixels = torch.tensor(images.features[:N_SAMPLES].toarray(), dtype=torch.float32)
    labels = torch.tensor(images.targets[:N_SAMPLES]).long()
    gray = pixels.view(-1, 1, 28, 28), labels
    color = torch.randn(N_SAMPLES, 3, 32, 32), labels
    text = torch.randint(80, (N_SAMPLES, 40)), labels
    fedavg = nn.Sequential(
        *(nn.Conv2d(1, 32, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(32, 64, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), *make_stack(1024, 512, 10)),
    )
    lstm = nn.Embedding(80, 8), nn.LSTM(8, 128, 2, batch_first=True)
    encoders = [nn.TransformerEncoderLayer(64, 4, 128, batch_first=True) for _ in range(2)]
    transformer = nn.Embedding(80, 64), *encoders
    return {
        "Built-in CNN": Case(CNN((28, 28)), gray, 40),
        "LeNet": Case(nn.Sequential(*list(LeNet())[1:]), color, 40),  # the inputs are normalized
        "FedAvg's CNN": Case(fedavg, gray, 30),
        "ResNet-20": Case(ResNet20(grayscale=True), gray, 3),
        "LSTM": Case(nn.Sequential(*lstm, LastToken(), nn.Linear(128, 80)), text, 8),
        "Transformer": Case(nn.Sequential(*transformer, LastToken(), nn.Linear(64, 80)), text, 6),
        "MLP 784-32-10": Case(make_stack(784, 32, 10), (pixels, labels), 300),
        "MLP 784-200-200-10": Case(make_stack(784, 200, 200, 10), (pixels, labels), 100),
    }


def make_loop(case: Case) -> Callable[[], None]:
    """Return the tuned loop."""
    layout = torch.channels_last if case.has_images else torch.preserve_format
    module = copy.deepcopy(case.module).to(memory_format=layout)
    parameters = list(module.parameters())
    inputs, targets = case.data
    batches = torch.randint(N_SAMPLES, (case.n_steps, BATCH))

    def train() -> None:
        for rows in batches:
            outputs = module(inputs.index_select(0, rows).to(memory_format=layout))
            gradients = torch.autograd.grad(cross_entropy(outputs, targets[rows]), parameters)
            with torch.no_grad():
                torch._foreach_add_(parameters, gradients, alpha=-STEPSIZE)

    return train


def make_problems(case: Case) -> dict[str, ag.Problem]:
    """Return the default problem, and a faster equivalent if there is one."""
    options: dict[str, Any] = {"n_workers": 2, "batch": BATCH}
    build = partial(TorchProblem, case.module, cross_entropy, case.data, **options)
    problems: dict[str, ag.Problem] = {"default": build()}
    if case.has_images:
        problems["fast_convolutions"] = build(fast_convolutions=True)
    elif case.data[0].is_floating_point():
        x0 = torch.cat([part.detach().t().flatten() for part in case.module.parameters()]).numpy()
        hidden = [layer.out_features for layer in case.module[:-1:2]]
        arrays = case.data[0].numpy(), case.data[1].numpy()
        problems["Perceptron"] = ag.problems.Perceptron(arrays, hidden=hidden, x0=x0, **options)
    return problems


def measure_steps(case: Case) -> tuple[float, dict[str, float]]:
    """Return the loop's seconds per step and each problem's speed over it, as medians of turns."""
    problems = make_problems(case)
    trace = ag.simulate("pure", "sqrt", n_workers=2, steps=case.n_steps)
    replay = partial(ag.replay, evaluations=0, threads=1)
    replays = [partial(replay, trace, problem, STEPSIZE) for problem in problems.values()]
    functions: list[Callable[[], object]] = [make_loop(case), *replays]
    seconds = np.empty((N_ROUNDS + 1, len(functions)))
    for row in seconds:
        for i, function in enumerate(functions):
            start = time.process_time()
            function()
            row[i] = time.process_time() - start
    seconds = seconds[1:]  # the first round compiles
    ratios = np.median(seconds[:, :1] / seconds[:, 1:], axis=0)
    return float(np.median(seconds[:, 0])) / case.n_steps, dict(zip(problems, ratios, strict=True))


def make_adamw_case(name: str) -> tuple[Case, Callable[..., Tensor], int]:
    """Return a case with random inputs, its loss and its batch size."""
    if name.startswith("MLP"):
        data = torch.randn(N_SAMPLES, 784), torch.randint(10, (N_SAMPLES,))
        return Case(make_stack(784, 200, 200, 10), data, 600), cross_entropy, BATCH
    from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

    def loss(outputs: Any, targets: Tensor) -> Tensor:
        return cross_entropy(outputs.logits.flatten(0, -2), targets.flatten())

    tokens = torch.randint(1000, 30_000, (N_SAMPLES, 25))
    if name == "distilgpt2":
        module = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2", dtype="float32")
        return Case(module.train(), (tokens[:, :-1].clone(), tokens[:, 1:].clone()), 16), loss, 2
    hub = "sentence-transformers/all-MiniLM-L6-v2"
    module = AutoModelForSequenceClassification.from_pretrained(hub, num_labels=77)
    return Case(module.train(), (tokens, torch.randint(77, (N_SAMPLES,))), 24), loss, 16


def train_with_adamw(case: Case, loss: Callable[..., Tensor], batch: int) -> None:
    """Run a plain loop with clipping and fused AdamW."""
    module, (inputs, targets) = case.module, case.data
    optimizer = torch.optim.AdamW(module.parameters(), 1e-5, weight_decay=0.01, fused=True)
    for rows in torch.randint(N_SAMPLES, (case.n_steps, batch)):
        loss(module(inputs[rows]), targets[rows]).backward()
        nn.utils.clip_grad_norm_(module.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()


def print_adamw(name: str) -> None:
    """Print the speed of `pure` on four workers over the loop's, and the memory that each adds."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    np.empty(30 << 20, np.uint8)  # see `print_steps`
    case, loss, batch = make_adamw_case(name)
    trace = ag.simulate(ADAMW, "fixed", n_workers=4, steps=case.n_steps)
    functions: dict[str, Callable[[], object]] = {
        "loop": partial(train_with_adamw, case, loss, batch)
    }
    for key, flag in {"default": False, "torch_steps": True}.items():
        problem = TorchProblem(
            case.module, loss, case.data, n_workers=4, batch=batch, torch_steps=flag
        )
        functions[key] = partial(ag.replay, trace, problem, 1e-5, evaluations=0, threads=1)
    seconds, peaks = np.empty((2, N_ROUNDS if name.startswith("MLP") else 3, len(functions)))
    for row, peak in zip(seconds, peaks, strict=True):
        for i, function in enumerate(functions.values()):
            trim_heap()
            Path("/proc/self/clear_refs").write_text("5")  # the peak is now the resident size
            before, start = read_peak(), time.process_time()
            function()
            row[i], peak[i] = time.process_time() - start, read_peak() - before
    ratios, copies = (
        np.median(seconds[:, :1] / seconds, axis=0),
        peaks.max(axis=0) / (4 * problem.dim),
    )
    cells = ", ".join(
        f"{k} {r:.2f}× ({c:.1f} copies)" for k, r, c in zip(functions, ratios, copies, strict=True)
    )
    print(
        f"{name:20}AdamW {1e3 * np.median(seconds[:, 0]) / case.n_steps:.2f} ms; {cells}",
        flush=True,
    )


def measure_comparison(is_fast: bool) -> tuple[float, float]:
    """Return the seconds of a short federated comparison, and the peak MB after it began."""
    split: dict[str, Any] = {"split": "dirichlet", "alpha": 0.5, "equal": True}
    problem = cnn("fashion-mnist", 100, fast_convolutions=is_fast, evaluation_rows=1000, **split)
    stepsizes: dict[str, Any] = {"fedavg": 1, "fedbuff:size=2": [0.3, 1]}
    Path("/proc/self/clear_refs").write_text("5")  # forget the peak of reading the data
    start = time.process_time()
    ag.compare(
        problem,
        "sqrt",
        list(stepsizes),
        clients=ag.Clients(concurrency=5, steps=5, stepsize=0.05),
        stepsizes=stepsizes,
        metric="accuracy",
        seeds=6,
        jobs=20,
        evaluations=2,
        threads=1,
    )
    seconds = time.process_time() - start
    (peak,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return seconds, int(peak) * 1024 / 1e6


def print_steps() -> None:
    """Print a line per module."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    np.empty(30 << 20, np.uint8)  # glibc now keeps freed memory, so no loop pays for page faults
    for name, case in make_cases().items():
        seconds, ratios = measure_steps(case)
        cells = ", ".join(f"{key} {ratio:.2f}×" for key, ratio in ratios.items())
        print(f"{name:20}loop {1e3 * seconds:6.2f} ms; speed over it: {cells}", flush=True)


def print_comparisons() -> None:
    """Print the cost of the comparison with and without the option, each in a new process."""
    for is_fast in (True, False):
        with ProcessPoolExecutor(1, get_context("spawn")) as process:
            seconds, peak = process.submit(measure_comparison, is_fast).result()
        print(f"comparison, fast_convolutions={is_fast}: {seconds:.1f} s, {peak:.0f} MB")


if __name__ == "__main__":
    print(describe_processor())
    if sys.argv[1:] != ["adamw"]:
        print_steps()
        print_comparisons()
    for model in ("MLP 784-200-200-10", "MiniLM", "distilgpt2"):
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            pool.submit(print_adamw, model).result()
