"""The reference's recipe for DiLoCo, against DiLoCo in plain PyTorch."""

import time
from functools import partial
from pathlib import Path

import pytest
import torch

import asgrad as ag

pytestmark = pytest.mark.slow

RECIPE = "sync+local-steps:n=32+nesterov:momentum=0.8"
N_WORKERS, N_STEPS, N_ROUNDS = 3, 32, 4


class Learner:
    """AdamW on a noisy quadratic."""

    def __init__(self, seed):
        self.x = torch.nn.Parameter(torch.linspace(-1, 1, 20))
        self.optimizer = torch.optim.AdamW([self.x], 0.01)
        self.generator = torch.Generator().manual_seed(seed)

    def step(self):
        self.x.grad = self.x.detach() + torch.randn(20, generator=self.generator)
        self.optimizer.step()


def run_diloco():
    learners = [Learner(seed) for seed in range(N_WORKERS)]
    x = learners[0].x.detach().clone()
    outer = torch.optim.SGD([x], 1.0, momentum=0.8, nesterov=True)
    for _ in range(N_ROUNDS):
        for learner in learners:
            learner.x.detach().copy_(x)
            for _ in range(N_STEPS):
                learner.step()
        x.grad = x - sum(learner.x.detach() for learner in learners) / N_WORKERS
        outer.step()
    return x


def train(seed):
    learner = Learner(seed)
    with ag.join(torch.nn.ParameterList([learner.x]), learner.optimizer, reseed=False) as worker:
        while not worker.done:
            time.sleep(0.01 * (1 + seed))
            learner.step()


def test_recipe_gives_the_iterates_of_diloco(serve_loops):
    assert RECIPE in (Path(__file__).parents[2] / "docs/reference/running.md").read_text("utf-8")
    loops = [partial(train, seed) for seed in range(N_WORKERS)]
    run = serve_loops(loops, RECIPE, workers=N_WORKERS, steps=N_ROUNDS)
    torch.testing.assert_close(torch.tensor(run.result.model), run_diloco(), rtol=0, atol=2e-6)
