"""Store runs that 0.7.0 and 0.8.0 compute differently, in releases/RELEASE/stored/regressions/.

Usage, with RELEASE installed: PYTHONPATH=tests python -m compat.regression_runs RELEASE
"""

import json
import sys

import numpy as np

import asgrad as ag
from compat.versions import release_dir

NAMES = "setter", "dropout"
SAVED_STEPS, STEPS = 3, 9


class Damped(ag.Aggregator):
    factor = gain = 1.0

    def set_factor(self, factor):
        self.factor = factor
        assert 0 < self.factor <= 1

    def direction(self, server, total):
        return self.gain * self.factor * total


def make_dropout_problem():
    """Return a module with permuted images. It is in float64, so that processors agree."""
    import torch
    from torch import nn

    from asgrad.problems.torch import TorchProblem

    rng = np.random.RandomState(0)
    images = torch.tensor(rng.rand(32, 4, 4, 2)).permute(0, 3, 1, 2)
    module = nn.Sequential(nn.Conv2d(2, 4, 2), nn.GroupNorm(2, 4), nn.Dropout(), nn.Flatten())
    for part in module.parameters():
        part.data = torch.tensor(rng.rand(*part.shape) - 0.5)
    data = images, torch.arange(32)
    return TorchProblem(module, nn.functional.cross_entropy, data, n_workers=2, batch=8)


def train(name, steps, **options):
    options |= {"workers": ag.Virtual("linear"), "steps": steps}
    if name == "dropout":
        return ag.train(make_dropout_problem(), "pure", 0.05, **options)
    rule = Damped()
    rule.set_factor(0.2)
    rule.gain = 0.5  # both releases kept this value
    problem = ag.Problem(gradient=lambda x: x, loss=lambda x: x @ x / 2, x0=np.ones(1), n_workers=2)
    return ag.train(problem, ("fedavg", rule), 1.0, clients="steps=2,stepsize=0.1", **options)


def main():
    folder = release_dir(sys.argv[1]) / "stored" / "regressions"
    expected = {}
    for name in NAMES:
        train(name, SAVED_STEPS, checkpoints=ag.Checkpoints(folder / name))
        expected[name] = train(name, STEPS).model.tolist()
    (folder / "expected.json").write_text(json.dumps(expected) + "\n")


if __name__ == "__main__":
    main()
