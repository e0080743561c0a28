"""Adam with its own momentum against Adam with momentum on the workers.

Usage: python -m bench.adam [perceptron] [cnn]

Each recipe's learning rate is tuned by `compare`, for the time to a training loss on IID digits.
The CNN needs PyTorch.
"""

from __future__ import annotations

import sys

import asgrad as ag

RECIPES = ["sync+adam", "pure+adam", "pure+private-momentum:nesterov=true+adam:momentum=0"]
DATA = {"split": "shared", "batch": 16, "gradient_norm": False}


def make_cnn() -> ag.Problem:
    """Return a network of two convolutions and a linear layer, on eight workers."""
    import torch
    from sklearn.datasets import load_digits
    from torch import nn

    from asgrad.problems.torch import TorchProblem

    torch.manual_seed(0)
    images, labels = load_digits(return_X_y=True)
    data = torch.tensor(images / 16).float().view(-1, 1, 8, 8), torch.tensor(labels)
    layers = nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 8, 3), nn.ReLU()
    module = nn.Sequential(*layers, nn.Flatten(), nn.Linear(128, 10))
    return TorchProblem(module, nn.CrossEntropyLoss(), data, n_workers=8, **DATA)


def main() -> None:
    """Print the comparison of each setting."""
    for name in sys.argv[1:] or ["perceptron", "cnn"]:
        if name == "cnn":
            problem, times, target = make_cnn(), "gamma:scale=1,k=4", 0.3
        else:
            problem = ag.problems.Perceptron("digits", n_workers=12, **DATA)
            times, target = "exponential:1", 0.15
        options = {"metric": "loss", "target": target, "until_time": 100, "evaluations": 30}
        options["tune_momentum"] = False  # each recipe has its own place for the momentum
        print(
            ag.compare(
                problem, times, RECIPES, baseline="pure+adam", seeds=12, threads=1, **options
            )
        )


if __name__ == "__main__":
    main()
