"""Seeds that repeat one run are no evidence."""

import pytest
import torch

import asgrad as ag
from asgrad.experiments.comparison.views.labels import rank_scenarios
from asgrad.problems.torch import TorchProblem

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]
OPTIONS = {"stepsizes": [0.1], "gradients": 21, "metric": "loss", "seeds": 6, "evaluations": 5}


@pytest.fixture(scope="module")
def problem():
    data = torch.ones(2, 1), torch.ones(2, 1)
    return TorchProblem(torch.nn.Linear(1, 1), torch.nn.MSELoss(), data, n_workers=2, x0="zeros")


@pytest.mark.parametrize("target", [None, 0.5])
def test_equal_curves_give_no_interval_and_no_verdict(problem, target):
    run = ag.compare(problem, "fixed:1,2", ["sync", "pure"], target=target, **OPTIONS)
    ((ranking,),) = rank_scenarios(run)
    gap = ranking.speedup("pure") if target else ranking.difference("pure")
    assert (gap.interval, gap.verdict, ranking.winner) == (None, None, None)
    assert "No verdict: all 6 seeds give the same curves." in str(run)
    assert "±" not in run.to_markdown(spread="std").partition("\n\n")[0]


def test_only_pairs_without_any_noise_lose_their_interval(problem):
    run = ag.compare(problem, "exponential", ["sync", "sync+heavy-ball", "pure"], **OPTIONS)
    ((ranking,),) = rank_scenarios(run)
    assert ranking.difference("pure").interval
    assert ranking.difference("sync+heavy-ball").interval is None
    assert "No verdict between" in str(run)
