"""Random recipes for `torch_steps`, and a module with the traps of autograd."""

from __future__ import annotations

import random
import warnings

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

import asgrad as ag  # noqa: E402
from asgrad.problems.torch import TorchProblem  # noqa: E402

N_WORKERS = 4
TIMES = "exponential:scale=sqrt"


class Alternating(ag.Method):
    """A user's method that drops the gradients of every third model."""

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        if read_step % 3 == 2 and read_step < server.step:
            server.drop()
        else:
            server.apply(weight=0.5 + worker / 4)
            server.take_step()
        server.assign(worker)


METHODS = [
    *["pure", "sync", "random", "shuffled:wait=2", "m-sync:m=2", "rennala:batch=3", "ssp"],
    *["malenia:batch=5", "ringmaster:max_delay=2", "rescaled", "ace", "aced:max_delay=3"],
    *["ringleader", "ca2fl:size=2", "buffered:size=3", "minibatch:batch=2", "leashed"],
    *["rounds:seconds=3", "local-sgd:n=3,least=1", Alternating()],
]
_DECAYS = [
    *["weight_decay=0", "weight_decay=0.2", "weight_decay=0.2,decoupled=true"],
    "weight_decay=0.2,weight_decay_on=matrices",
    "weight_decay=0.2,decoupled=true,weight_decay_on=matrices",
]
_OPTIMIZERS = ["sgd:", "heavy-ball:momentum=0.5,", "nesterov:momentum=0.7,", "adam:epsilon=1e-4,"]
_OPTIMIZERS += ["amsgrad:epsilon=1e-4,"]
_PARTS = [
    ["clip:0.5"],
    ["private-momentum:momentum=0.5", "private-momentum:momentum=0.7,nesterov=true"],
    ["warm-up:4", "cosine:length=30,by=time", "step-decay:length=8,by=gradients"],
    ["polynomial", "koloskova:stale=drop,concurrency=2", "tail", "hinge:max_delay=1"],
    ["sample-weights", "sample-weights:normalize=round"],
    [
        *["accumulation:n=2", "local-steps:n=1/2/3/2,stepsize=0.05"],
        "local-steps:n=3,stepsize=0.1,pseudo_gradient=true,proximal=0.3",
        "local-steps:n=3,stepsize=0.05,momentum=0.5,weight_decay=0.1,stepsize_decay=0.9",
        "local-steps:epochs=1,stepsize=0.05,pseudo_gradient=true",
        "local-adam:n=2,epsilon=1e-4,weight_decay=0.1,proximal=0.3",
        "local-adam:n=2,stepsize=0,epsilon=1e-4,weight_decay=0.1",
    ],
]


class Awkward(nn.Module):
    """Has tied, frozen, unused and rarely used parameters, Dropout and BatchNorm."""

    def __init__(self, device="cpu"):
        super().__init__()
        self.first, self.tied, self.frozen, self.unused, self.rare = (
            nn.Linear(4, 4) for _ in range(5)
        )
        self.tied.weight = self.first.weight
        self.frozen.requires_grad_(False)
        self.norm, self.dropout, self.head = nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 3)
        self.left, self.right = nn.Parameter(torch.rand(4)), nn.Parameter(torch.rand(4))
        self.table = nn.Embedding(
            2, 4, sparse=device == "cpu"
        )  # the fake device has no sparse tensors

    def forward(self, inputs):
        # The gradients of these two parameters are views of one tensor.
        hidden = self.first(inputs) * (self.left.view(1, 4) + self.right.view(1, 4))
        signs = (inputs[:, 0] > 0).long()
        hidden = hidden + self.table(signs)
        if len(inputs) == 5:  # the batch of the one worker that has five samples
            hidden = self.rare(hidden)
        return self.head(self.tied(self.frozen(self.dropout(self.norm(hidden).tanh()))))


def make_pair(device="cpu", **options):
    """Return one problem in float64 without and with the option."""
    torch.manual_seed(0)
    module, data = Awkward(device).double(), (torch.randn(41, 4).double(), torch.arange(41) % 3)
    options |= {"split": np.repeat(range(N_WORKERS), [12, 5, 6, 18]), "batch": 6, "device": device}
    with warnings.catch_warnings(action="ignore"):  # of the small shard
        return [
            TorchProblem(module, nn.CrossEntropyLoss(), data, torch_steps=flag, **options)
            for flag in (False, True)
        ]


def draw_trace(seed, problem, steps=12):
    """Return a run of the method number `seed`, with random parts that it accepts."""
    draw, method = random.Random(seed), METHODS[seed % len(METHODS)]
    for _ in range(100):
        optimizer = draw.choice(_OPTIMIZERS) + draw.choice(_DECAYS)
        if draw.random() < 0.2:
            optimizer = f"delayed-nesterov:every=3,share={draw.choice([0, 0.2])}"
        parts = [draw.choice(choices) for choices in _PARTS if draw.random() < 0.4]
        times = TIMES + draw.choice(["", "+outages:uptime=6,downtime=1"]) * (method == "pure")
        times += "+memory:write=0.1" * (method == "leashed")
        try:
            with warnings.catch_warnings(action="ignore"):  # of unusual combinations
                recipe = (method, optimizer, *parts)
                return ag.simulate(
                    recipe, times, n_workers=N_WORKERS, problem=problem, steps=steps, seed=seed
                )
        except ag.errors.AsgradError:
            continue
    raise AssertionError(f"{method} accepts no parts")


def assert_same_run(seed, default, stepped, steps=12):
    """Compare the metrics and the model of a random recipe with those of the default steps."""
    trace = draw_trace(seed, default, steps)
    options = {"evaluations": 2, "average": seed % 3 == 0}
    expected, actual = (ag.replay(trace, each, 0.05, **options) for each in (default, stepped))
    assert np.abs(expected.models[:, 0] - default.x0).max() > 1e-4, trace.header.recipe
    for name in ("models", "loss", "accuracy", "gradient_norm"):
        np.testing.assert_allclose(
            getattr(actual, name), getattr(expected, name), 1e-9, 1e-11, err_msg=trace.header.recipe
        )
