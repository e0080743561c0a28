"""The averaged model against linear decay, and against the last model at a constant rate.

Usage: python -m bench.averaging [adam] [federated] [assignment]

Each setting compares two methods three times, with the same budget and 12 reporting seeds. Every
comparison is tuned for the training loss at the end of the budget, where the decay reaches zero.
For federated methods, the schedule lowers the server's learning rate.
"""

from __future__ import annotations

import sys
import time
from typing import Any

import asgrad as ag


def make_adam_setting() -> dict[str, Any]:
    """Return synchronous and asynchronous Adam on a CNN of two layers, with IID data."""
    import torch
    from sklearn.datasets import load_digits
    from torch import nn

    from asgrad.problems.torch import TorchProblem

    torch.manual_seed(0)
    torch.set_num_threads(1)
    pixels, labels = load_digits(return_X_y=True)
    data = torch.tensor(pixels / 16, dtype=torch.float32).view(-1, 1, 8, 8), torch.tensor(labels)
    module = nn.Sequential(nn.Conv2d(1, 8, 3, 2, 1), nn.ReLU(), nn.Flatten(), nn.Linear(128, 10))
    problem = TorchProblem(
        module, nn.CrossEntropyLoss(), data, n_workers=4, split="shuffled", batch=8
    )
    methods = ["sync+adam", "pure+adam"]
    return {"problem": problem, "times": "exponential:1", "methods": methods, "until_time": 120}


def make_federated_setting() -> dict[str, Any]:
    """Return FedAvg and FedBuff on a perceptron, with 100 clients of non-IID data."""
    problem = ag.problems.Perceptron(
        "digits", hidden=[16], n_workers=100, split="dirichlet", alpha=0.1, equal=True, batch=8
    )
    return {
        "problem": problem,
        "times": "exponential:scale=sqrt",
        "methods": ["fedavg", "fedbuff:size=5"],
        "clients": ag.Clients(concurrency=10, epochs=2),
        "until_time": 2000,
    }


def make_assignment_setting() -> dict[str, Any]:
    """Return random and shuffled assignment on softmax regression, with one class per worker."""
    problem = ag.problems.Softmax(
        "digits", n_workers=10, split="label", batch=8, regularization=0.001
    )
    methods = ["random", "shuffled"]
    return {"problem": problem, "times": "linear", "methods": methods, "until_time": 2000}


SETTINGS = {
    "adam": make_adam_setting,
    "federated": make_federated_setting,
    "assignment": make_assignment_setting,
}


def main(*names: str) -> None:
    """Print the three comparisons of each setting."""
    for name in names or SETTINGS:
        setting = SETTINGS[name]()
        schedule = f"+linear-decay:length={setting['until_time']},by=seconds"
        variants: dict[str, dict[str, Any]] = {
            "last model": {},
            "averaged model": {"average": True},
            "linear decay": {"methods": [method + schedule for method in setting["methods"]]},
        }
        for title, options in variants.items():
            start = time.process_time()
            options = options | {"tune_momentum": False}
            comparison = ag.compare(
                **setting | options, metric="loss", window=0.01, evaluations=20, seeds=12, threads=1
            )
            print(f"\n{name}, {title} ({time.process_time() - start:.0f} CPU seconds)")
            print(comparison, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
