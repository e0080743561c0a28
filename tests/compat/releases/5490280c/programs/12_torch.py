"""Use a PyTorch module as a problem, in float64 so that results agree to 1e-9."""

import numpy as np
import torch
from golden import expect
from torch import nn

import asgrad as ag
from asgrad.problems.torch import TorchProblem

rows = torch.sin(torch.arange(600, dtype=torch.float64) ** 2).reshape(120, 5)
data = rows, (rows.sum(dim=1) > 0).long()
module = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 2)).double()
with torch.no_grad():  # fixed weights, because PyTorch's random numbers may change
    for each in module.parameters():
        each.copy_(torch.cos(torch.arange(each.numel(), dtype=each.dtype) ** 2).view_as(each) / 2)

problem = TorchProblem(module, nn.functional.cross_entropy, data, n_workers=3, batch=8, test=data)
run = ag.train(
    problem, "pure+adam", 0.01, workers=ag.Virtual("linear"), steps=40, evaluate_every=10.0
)
assert np.array_equal(ag.replay(run.trace, problem, 0.01).models[:, 0], run.model)
expect("model", run.model)
expect("evaluations", [run.loss, run.accuracy, run.test_loss])
expect("module", problem.module_at(run.model).eval()(rows[:3]).detach().numpy())
expect("predictions", problem.predictions(run.model)[0][:3].numpy())

run = ag.train(problem, ag.methods.Pure(), 0.1, steps=30)
assert np.array_equal(ag.replay(run.trace, problem, 0.1).models[:, 0], run.model)
