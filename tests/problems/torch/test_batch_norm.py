"""Evaluations of modules with BatchNorm, in new runs and in those from before version 0.8.0."""

from __future__ import annotations

import sys
import warnings
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import IterableDataset

import asgrad as ag
from asgrad.cli import main
from asgrad.errors import AsgradWarning
from asgrad.problems.torch import TorchProblem
from asgrad.problems.torch.flat_module import FlatModule

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*BatchNorm needs a batch")]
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


def imitate_0_7(monkeypatch):
    monkeypatch.setattr(TorchProblem, "_with_entire_batches", lambda _, training: training)
    monkeypatch.setattr(TorchProblem, "_is_corrected", False)
    monkeypatch.setattr(FlatModule, "keeps_frozen_statistics", False)


@pytest.mark.parametrize(
    ("options", "sizes", "warns"),
    [
        ({}, [8] * 4, True),
        ({"evaluation_rows": 1}, [8] * 4, True),
        ({"batch": 48}, [48] * 4, True),
        ({"batch": None}, [32] * 4, True),
        ({"data": Stream()}, [8] * 4, True),
        ({"layer": nn.BatchNorm1d(5, track_running_stats=False).eval()}, [8] * 4, True),
        ({"layer": nn.BatchNorm1d(5).eval()}, [2] * 4, False),
        ({"layer": nn.LayerNorm(5)}, [2] * 4, False),
        ({"split": "shared"}, [8], False),
        ({"evaluation_rows": 40}, [10] * 4, False),
        ({"evaluation_rows": 200, "n_workers": 10, "batch": None}, [20] * 10, False),
    ],
)
def test_batch_statistics_come_from_a_batch(options, sizes, warns, recwarn):
    problem = make_problem(**options)
    assert list_chunk_sizes(problem) == list_chunk_sizes(problem.redraw(1)) == sizes
    assert any("evaluation_rows" in str(each.message) for each in recwarn) == warns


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
def test_resumed_training_keeps_its_evaluation(options, tmp_path, monkeypatch):
    make = partial(make_problem, test=DATA, **options)
    checkpoints = ag.Checkpoints(tmp_path / "run")
    train = partial(ag.train, stepsize=0.1, workers=ag.Virtual("linear"), checkpoints=checkpoints)
    with monkeypatch.context() as patch:
        imitate_0_7(patch)
        train(make(), "pure", steps=4)
        expected = train(make(), "pure", steps=12, checkpoints=None)
    for steps in (8, 12):
        with pytest.warns(AsgradWarning, match="stored run began before"):
            run = train(make(), "pure", steps=steps, resume=True)
    assert (run.loss[-1], run.test_loss[-1]) == (expected.loss[-1], expected.test_loss[-1])
    header = replace(run.trace.header, readings="", versions={"asgrad": "0.7.0"})
    for trace in (run.trace, replace(run.trace, header=header)):
        with pytest.warns(AsgradWarning, match="the trace belongs to a run from before"):
            result = ag.replay(trace, make(), 0.1, evaluations=1)
        assert result.test_loss[-1, 0] == make().test_loss(run.model) != run.test_loss[-1]


@pytest.mark.parametrize("is_old", [False, True])
def test_added_points_and_seeds_follow_their_sweep(is_old, tmp_path, monkeypatch, recwarn):
    def sweep(rows, **options):
        options |= {"vary": {"rows": rows}, "stepsizes": [0.1], "steps": 2}
        result = ag.sweep(
            lambda rows: make_problem(evaluation_rows=rows), "linear", ["pure"], **options
        )
        return [
            {key: run.loss.tolist() for key, run in each.comparison.results.items()}
            for each in result.points
        ]

    first = 12 if is_old else 40  # with 40, no saved point shows the raised limit
    with monkeypatch.context() as patch:
        if is_old:
            imitate_0_7(patch)
        sweep([first], seeds=1, out=tmp_path / "sweep")
        expected = sweep([8, first], seeds=2)
    assert sweep([8, first], seeds=2, out=tmp_path / "sweep", resume=True) == expected
    assert any("stored run began" in str(each.message) for each in recwarn) == is_old


def test_repeated_configuration_keeps_its_model_and_warns(tmp_path, monkeypatch, capsys):
    def train(line):
        monkeypatch.setattr(sys, "argv", ["asgrad", "train", *line.split()])
        with pytest.raises(SystemExit, match=r"^0$"):
            main()
        return capsys.readouterr().err

    monkeypatch.chdir(tmp_path)
    images = np.array([0x803, 60, 8, 8], ">i4").tobytes() + np.random.default_rng(0).bytes(3840)
    labels = np.array([0x801, 60], ">i4").tobytes() + bytes([0, 1, 2] * 20)
    (tmp_path / "train-images-idx3-ubyte").write_bytes(images)
    (tmp_path / "train-labels-idx1-ubyte").write_bytes(labels)
    with monkeypatch.context() as patch:
        imitate_0_7(patch)
        train(
            "--problem resnet20 --data . --workers 2 --batch 4 --evaluation-rows 4 "
            "--on virtual --times linear --stepsize 0.01 --steps 2 --out old"
        )
    warnings.filterwarnings("always", ".*BatchNorm needs a batch")  # the module's mark ignores it
    assert "0.8.0" in train("old/config.toml --out new")
    old, new = (ag.Checkpoints(f"{name}/checkpoints").model for name in ("old", "new"))
    np.testing.assert_array_equal(old, new)
