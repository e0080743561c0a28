"""The NumPy gradients of the own-loop benchmark."""

import importlib
from pathlib import Path

import numpy as np
import pytest
import torch


@pytest.mark.parametrize("name", ["mlp", "transformer"])
def test_gradient_matches_autograd(name, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    gradients = importlib.import_module("bench.own_loop.gradients")
    workloads = importlib.import_module("bench.own_loop.workloads")
    torch.manual_seed(0)
    if name == "mlp":
        model = workloads.Fashion.make_model(None)
        batch = [torch.rand(5, 784), torch.randint(10, (5,))]
        loss = torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
    else:
        model = workloads._Transformer(32)
        batch = [torch.randint(128, (3, 33))]
        loss = workloads.Text._loss(model, *batch)
    parameters = [parameter.detach().numpy() for parameter in model.parameters()]
    out = [np.full_like(parameter, np.nan) for parameter in parameters]
    getattr(gradients, f"differentiate_{name}")(parameters, [part.numpy() for part in batch], out)
    for actual, expected in zip(out, torch.autograd.grad(loss, model.parameters()), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-6)
