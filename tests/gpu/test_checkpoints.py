"""Checkpoints inside a comparison whose jobs start early, in CUDA graphs."""

from functools import partial

import pytest
import torch

import asgrad as ag
from asgrad.engine.replay.tensors.job_queue import Jobs
from problems.torch import graph_runs as runs
from support.killed_study import compare
from support.short_jobs import assert_same_bits, run_in_short_jobs

pytestmark = [
    pytest.mark.usefixtures("cuda", "no_figures"),
    pytest.mark.filterwarnings("default:.*:UserWarning:torch"),
]


def adamw(module, lr):
    return torch.optim.AdamW(module.parameters(), lr, capturable=True)


def test_no_early_job_is_in_a_checkpoint(device, tmp_path, monkeypatch):
    settle, were_settled = Jobs.settle, []
    monkeypatch.setattr(
        Jobs, "settle", lambda jobs: were_settled.append(settle(jobs)) or were_settled[-1]
    )
    method = "pure", ag.Clients(optimizer=adamw, steps=3, stepsize=0.01)
    problem = runs.build(runs.Net(runs.drop), device, n_workers=4, batch=8)
    study = partial(compare, problem, {"one": method}, steps=20)
    assert_same_bits(run_in_short_jobs(study, tmp_path, n_saves=2), study())
    assert not all(were_settled)
