"""Compare methods on a PyTorch module, with given and with tuned stepsizes (pytorch.md)."""

import torch
from golden import RTOL, expect
from torch import nn

import asgrad as ag
from asgrad.problems.torch import TorchProblem

for dtype, stepsizes in (("float32", [0.05, 0.2, 0.5]), ("float64", None)):
    rows = torch.sin(torch.arange(600, dtype=torch.float64) ** 2).reshape(120, 5)
    module = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 3)).double()
    with torch.no_grad():  # not drawn: PyTorch's generator is no part of the promise
        for each in module.parameters():
            each.copy_(torch.cos(torch.arange(each.numel()).double() ** 2).view_as(each) / 2)
    data = rows.to(getattr(torch, dtype)), rows[:, :3].argmax(dim=1)
    module.to(data[0].dtype)
    problem = TorchProblem(module, nn.functional.cross_entropy, data, n_workers=3, batch=8,
                           test=data)  # fmt: skip
    found = ag.compare(problem, "linear", ["sync", "pure"], stepsizes=stepsizes, until_time=18,
                       seeds=2, evaluations=4, protocol="staged")  # fmt: skip
    curves = found.to_frame().sort_values(["method", "stepsize", "seed", "evaluation"])
    expect(f"{dtype}: chosen", curves.chosen.tolist())
    rtol = RTOL[dtype] if stepsizes else 1e-6  # tuned stepsizes rest on an estimated curvature
    for name in ("stepsize", "loss", "test_loss", "accuracy"):
        expect(f"{dtype}: {name}", curves[name].to_numpy(), rtol)
