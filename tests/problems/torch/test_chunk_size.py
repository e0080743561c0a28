"""The default evaluation batch, and that of runs which version 0.3.0 stored."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.problems.fingerprint import fingerprint
from asgrad.problems.rereading import match_fingerprint
from asgrad.problems.torch import TorchProblem

pytestmark = pytest.mark.slow
OLD_SIZE = 52  # what version 0.3.0 chooses for `make_problem()`


def make_problem(layer=None, n_samples=60_000, **options):
    torch.manual_seed(0)
    data = torch.randn(n_samples, 5), torch.arange(n_samples) % 3
    module = nn.Sequential(nn.Linear(5, 8), layer or nn.BatchNorm1d(8), nn.Linear(8, 3))
    options |= {"n_workers": 2, "batch": 16, "evaluation_rows": 1000}
    return TorchProblem(module, nn.CrossEntropyLoss(), data, **options)


def simulate(recipe="pure"):
    return ag.simulate(recipe, "linear", n_workers=2, steps=4)


@pytest.mark.parametrize("layer", [nn.ReLU(), nn.BatchNorm1d(8), nn.Dropout()])
@pytest.mark.parametrize("n_samples", [1000, 60_000])
def test_size_does_not_depend_on_the_dataset(layer, n_samples):
    problem = make_problem(layer, n_samples)
    sizes = set()
    with nn.modules.module.register_module_forward_pre_hook(lambda _, x: sizes.add(len(x[0]))):
        problem.loss(problem.x0)
    assert sizes == {500}


def test_old_trace_keeps_its_losses():
    trace = simulate()
    expected = ag.replay(trace, make_problem(evaluation_batch=OLD_SIZE), 0.1).loss
    assert (ag.replay(trace, make_problem(), 0.1).loss != expected).all()
    old = replace(trace, header=replace(trace.header, versions={"asgrad": "0.3.0"}))
    with pytest.warns(AsgradWarning, match=f"evaluation_batch={OLD_SIZE}"):
        np.testing.assert_array_equal(ag.replay(old, make_problem(), 0.1).loss, expected)


def test_resumed_run_keeps_its_chunks(tmp_path):
    def train(problem, steps, **options):
        workers = ag.Virtual("linear")
        options["checkpoints"] = ag.Checkpoints(tmp_path / "checkpoints")
        return ag.train(problem, "pure", stepsize=0.1, workers=workers, steps=steps, **options)

    old = make_problem(evaluation_batch=OLD_SIZE)  # it has the fingerprint of 0.3.0
    train(old, 4)
    for steps in (8, 12):
        problem = make_problem()
        with pytest.warns(AsgradWarning, match="stored run"):
            run = train(problem, steps, resume=True)
        assert problem.loss(run.model) == old.loss(run.model)
    with pytest.warns(AsgradWarning, match="stored run"):
        assert ag.replay(run.trace, make_problem(), 0.1).loss[-1, 0] == old.loss(run.model)

    new = make_problem()
    run = ag.train(new, "pure", stepsize=0.1, workers=ag.Virtual("linear"), steps=4)
    with pytest.warns(AsgradWarning, match="evaluation_batch=500"):
        assert ag.replay(run.trace, problem, 0.1).loss[-1, 0] == new.loss(run.model)


def test_own_fingerprint_does_not_make_a_run_old():
    problem = make_problem()
    problem.fingerprint_inputs = dict
    before = problem.loss(problem.x0)
    match_fingerprint(problem, fingerprint(problem))
    assert problem.loss(problem.x0) == before


def test_full_gradients_in_training_keep_their_bits():
    from asgrad.problems.base import WHOLE

    gradients = []
    for problem in (make_problem(), make_problem(evaluation_batch=OLD_SIZE)):
        x = problem.x0[:, None]
        gradients.append(np.empty_like(x))
        problem.kernels().gradient(
            *problem.pack(x.dtype), x, 0, WHOLE, 0, gradients[-1], None, None
        )
    np.testing.assert_array_equal(*gradients)
