"""Recipes that cover every tensor rule, and parts without one, for any device."""

import warnings
from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

import asgrad as ag
from asgrad.engine.replay.tensors.calls import RULES
from asgrad.problems.torch import TorchProblem


@dataclass(frozen=True)
class Lookahead(ag.Aggregator):
    """Uses every hook, a table and a scalar, and only operators."""

    server_state = ("m", "table", "count")

    def shapes(self, dim, n_workers):
        return {"table": (n_workers, dim), "count": ()}

    def receive(self, server, message, job):
        server.table[job.worker] = message + 0.1 * (server.x - job.x)
        server.count += 1
        return message

    def direction(self, server, total):
        server.m = 0.5 * server.m + total + server.table.sum(0) / server.count
        return server.m

    def start_model(self, server):
        return server.x - 0.1 * server.m


@dataclass(frozen=True)
class TensorLookahead(Lookahead):
    uses_tensors = True


@dataclass(frozen=True)
class EF21(ag.Estimator):
    worker_state = ("g",)
    sent = ("g_mean",)

    def compute(self, job):
        job.g += job.send(job.gradient(job.x - 0.01 * job.g_mean) - job.g)

    def direction(self, server, total):
        server.g_mean += total
        return server.g_mean


@dataclass(frozen=True)
class TensorEF21(EF21):
    uses_tensors = True


ON_DEVICE = [
    *["pure+heavy-ball", "pure+nesterov", "pure+delayed-nesterov:every=2,share=0.2"],
    "pure+clip:threshold=0.1+adam:epsilon=1e-4,weight_decay=0.1,decoupled=true",
    "pure+amsgrad:epsilon=1e-4,max_delay=1,delay_rule=divide,bias_correction=true",
    "pure+amsgrad:epsilon=1e-4,max_delay=1,weight_decay=0.1,weight_decay_on=matrices",
    *["pure+muon:weight_decay=0.1", "pure+muon:rule=authors", "ringmaster-lmo", "fedbuff:2"],
    *["pure+delay-compensation", "pure+delay-compensation:decay=0.9", "fedasync"],
    *["sync+sample-weights:counts=1/2/3", "pure+private-momentum:nesterov=true"],
    *["pure+top-k:0.1", "pure+top-k:0.1,per_tensor=true,feedback=true"],
    "ace+clip:threshold=0.1+private-momentum+top-k:0.1,feedback=true",
    *["pure+bf16", "pure+int8", "pure+int2", "pure+int2z", "sync+int2z:feedback=false"],
    *["pure+download:int8", "sync+download:int2z"],
    "sync+local-steps:n=2,optimizer=adam,pseudo_gradient=true+nesterov+int8",
    *["scaffold:n=2,momentum=0.5,weight_decay=0.1", "sync+mvr"],
    ("pure", TensorLookahead(n=2)),
    ("sync", TensorEF21(), "top-k:0.1"),
]
"""Their steps neither move a model-sized vector nor read a value."""
ON_HOST = [
    *["pure+clip+rand-k:0.5", "pure+qsgd", "pure+natural", "pure+sign:feedback=true"],
    *[
        "sync+quantize:twice=true,rounding=stochastic",
        "pure+power-sgd",
        "sync+drops",
        "sync+faults",
    ],
    *["pure+s-mfac:window=3,damping=1", "sync+dasha:a=0.5+top-k:0.5", "pure+mu2"],
    ("pure", Lookahead(n=2)),
    ("sync", EF21(), "top-k:0.1"),
]


def make_pair(device, dtype=torch.float64):
    """Return one problem without and with `torch_steps`. It has a tall and a wide matrix."""
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(30, 40), nn.Tanh(), nn.Linear(40, 3)).to(dtype)
    data = torch.randn(24, 30, dtype=dtype), torch.arange(24) % 3
    options = {"n_workers": 3, "batch": 4, "device": device}
    return [
        TorchProblem(module, nn.functional.cross_entropy, data, torch_steps=flag, **options)
        for flag in (False, True)
    ]


def simulate(recipe, steps):
    with warnings.catch_warnings(action="ignore"):  # of unusual combinations
        return ag.simulate(recipe, "sqrt", n_workers=3, steps=steps)


def assert_clips_huge_gradient(device):
    g = torch.tensor([[3e20], [-4e20]], device=device)
    RULES[ag.encoders.Clip.kernel](np.array([5.0]), g)
    np.testing.assert_allclose(g.cpu(), [[3], [-4]], rtol=1e-6)


def assert_same_model(recipe, default, stepped, steps=6):
    trace = simulate(recipe, steps)
    expected, actual = (
        ag.replay(trace, each, 0.05, evaluations=0).models[:, 0] - default.x0
        for each in (default, stepped)
    )
    assert np.linalg.norm(expected) > 1e-4
    # The levels of the wire formats are float32.
    assert np.linalg.norm(actual - expected) <= 1e-7 * np.linalg.norm(expected), recipe
