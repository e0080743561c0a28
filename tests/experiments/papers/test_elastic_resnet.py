"""ResNet-20 with top-k: its measurements, on a few digits."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch

from asgrad import papers
from asgrad.experiments.papers.elastic_resnet import _accuracy
from asgrad.experiments.papers.harness.stepsize_search import TunedCase

pytestmark = pytest.mark.slow
SMALL = papers.ElasticResNet(steps=5, rows=32)


def measure(scenario, system, stage="final", stepsize=0.05):
    """Return the last evaluation of a run."""
    return list(SMALL.measure(TunedCase(scenario, system, stepsize, 0, stage), "digits"))[-1]


@pytest.mark.long
def test_only_delays_and_sparsity_make_views_differ():
    assert measure("1 thread", "dense")["B"] == 0
    assert measure("8 threads", "dense")["B"] > 0
    assert measure("1 thread", "top 1% with feedback")["B"] > 0


def test_all_stages_train_the_same_model_on_one_thread():
    stages = ("tuning", "final", "threads")
    losses = [measure("1 thread", "top 1% with feedback", stage)["loss"] for stage in stages]
    assert losses == pytest.approx([losses[0]] * 3, rel=1e-4)


def test_diverged_run_is_recorded():
    last = measure("1 thread", "dense", stepsize=1e30)
    assert (last["loss"], last["accuracy"]) == (math.inf, 0)
    assert np.isnan(last["B"])


def test_accuracy_covers_all_images():
    """The identity predicts class 0 for the first 150 of 250 rows."""
    logits = torch.eye(2)[(torch.arange(250) >= 150).long()]
    assert _accuracy(torch.nn.Identity(), logits, torch.zeros(250)) == 0.6
