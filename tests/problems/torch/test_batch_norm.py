"""Evaluations of modules with BatchNorm."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import IterableDataset

import asgrad as ag
from asgrad.problems.torch import TorchProblem

pytestmark = pytest.mark.slow
INPUTS = torch.randn(200, 5, generator=torch.Generator().manual_seed(0)) + 2
DATA = INPUTS, INPUTS.argmax(1)


class Stream(IterableDataset):
    def __iter__(self):
        return zip(*DATA, strict=True)


def make_problem(layer=None, data=DATA, **options):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(5, 5), layer or nn.BatchNorm1d(5))
    options = {"n_workers": 4, "batch": 8, "evaluation_rows": 8} | options
    return TorchProblem(module, cross_entropy, data, **options)


def list_chunk_sizes(problem):
    sizes = []
    with nn.modules.module.register_module_forward_pre_hook(lambda _, x: sizes.append(len(x[0]))):
        problem.loss(problem.x0)
    return sizes[::3]  # the container and its two layers


@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        ({}, [8] * 4),
        ({"evaluation_rows": 1}, [8] * 4),
        ({"batch": 48}, [48] * 4),
        ({"batch": None}, [32] * 4),
        ({"data": Stream()}, [8] * 4),
        ({"layer": nn.BatchNorm1d(5, track_running_stats=False).eval()}, [8] * 4),
        ({"layer": nn.BatchNorm1d(5).eval()}, [2] * 4),
        ({"layer": nn.LayerNorm(5)}, [2] * 4),
        ({"split": "shared"}, [8]),
        ({"evaluation_rows": 40}, [10] * 4),
        ({"evaluation_rows": 200, "n_workers": 10, "batch": None}, [20] * 10),
    ],
)
def test_batch_statistics_come_from_a_batch(options, sizes):
    problem = make_problem(**options)
    assert list_chunk_sizes(problem) == list_chunk_sizes(problem.redraw(1)) == sizes


def test_held_out_data_keep_their_limit():
    for problem in (make_problem(test=DATA), make_problem()._with_validation(0.2)):
        assert list_chunk_sizes(problem) == [8] * 4
        assert len(problem.predictions(problem.x0)[1]) == 8


def test_statistics_with_momentum_zero_stay_frozen():
    layers = nn.Sequential(nn.BatchNorm1d(5, momentum=0.0), nn.BatchNorm1d(5, momentum=None))
    problem = make_problem(layers)
    frozen, averaged = problem.module_at(problem.x0)[1]
    assert frozen.running_mean.tolist() == [0] * 5
    assert frozen.running_var.tolist() == [1] * 5
    np.testing.assert_allclose(averaged.running_var, 8 / 7, rtol=1e-2)  # of normalized batches


@pytest.mark.parametrize(
    "options",
    [{}, {"data": Stream()}, {"layer": nn.BatchNorm1d(5, momentum=0.0), "evaluation_rows": None}],
)
def test_resumed_training_keeps_its_evaluation(options, tmp_path):
    make = partial(make_problem, test=DATA, **options)
    checkpoints = ag.Checkpoints(tmp_path / "run")
    train = partial(ag.train, stepsize=0.1, workers=ag.Virtual("linear"), checkpoints=checkpoints)
    train(make(), "pure", steps=4)
    expected = train(make(), "pure", steps=12, checkpoints=None)
    run = train(make(), "pure", steps=12, resume=True)
    assert (run.loss[-1], run.test_loss[-1]) == (expected.loss[-1], expected.test_loss[-1])
    assert ag.replay(run.trace, make(), 0.1, evaluations=1).test_loss[-1, 0] == run.test_loss[-1]


def test_added_points_and_seeds_follow_their_sweep(tmp_path):
    def sweep(rows, **options):
        options |= {"vary": {"rows": rows}, "stepsizes": [0.1], "steps": 2}
        result = ag.sweep(
            lambda rows: make_problem(evaluation_rows=rows), "linear", ["pure"], **options
        )
        return [
            {key: run.loss.tolist() for key, run in each.comparison.results.items()}
            for each in result.points
        ]

    sweep([40], seeds=1, out=tmp_path / "sweep")  # no saved point shows the raised limit
    assert sweep([8, 40], seeds=2, out=tmp_path / "sweep", resume=True) == sweep([8, 40], seeds=2)
