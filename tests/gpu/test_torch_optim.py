"""Users' `torch.optim` optimizers on a GPU, against the same runs on the CPU."""

import numpy as np
import pytest
import torch
from torch import nn

import asgrad as ag
from asgrad.problems.torch import TorchProblem

TIMES = "fixed:1,1.7"


def build(module, lr):
    return torch.optim.AdamW(module.parameters(), lr, eps=1e-3)


def make_problem(device):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 3))
    data = torch.randn(24, 8), torch.arange(24) % 3
    return TorchProblem(module, nn.CrossEntropyLoss(), data, n_workers=2, batch=4, device=device)


@pytest.mark.parametrize(
    "part",
    [
        ag.optimizers.Torch(build, clip=0.5),
        ag.Clients(optimizer=build, steps=3, schedule="cosine:length=12", clip=0.5, accumulate=2),
    ],
    ids=["server", "clients"],
)
def test_replay_and_resumed_training_match_the_cpu(device, part, tmp_path):
    recipe, problem, on_cpu = ("pure", part), make_problem(device), make_problem("cpu")
    trace = ag.simulate(recipe, TIMES, n_workers=2, steps=8)
    expected = ag.replay(trace, on_cpu, 0.1).models[:, 0]
    options = {"workers": ag.Virtual(TIMES), "checkpoints": ag.Checkpoints(tmp_path)}
    ag.train(problem, recipe, 0.1, steps=4, **options)
    trained = ag.train(problem, recipe, 0.1, steps=8, resume=True, **options).model
    for model in ag.replay(trace, problem, 0.1).models[:, 0], trained:
        assert np.linalg.norm(model - expected) < 1e-2 * np.linalg.norm(expected - on_cpu.x0)
