"""Build a problem from plain functions, and tune it without stepsizes or a smoothness constant."""

import numpy as np
from golden import expect

import asgrad as ag


def gradient(x, worker, rng):
    return x - worker + 0.1 * rng.standard_normal(x.size)


def loss(x):
    return float(((x - 1) ** 2).sum() / 2)


least = ag.Problem(gradient=gradient, loss=loss, x0=np.arange(4.0), n_workers=3)
most = ag.Problem(
    gradient=lambda x, worker, draw, rng: gradient(x, worker, rng) / (1 + draw % 2),
    loss=loss,
    full_gradient=lambda x: x - 1,
    test_loss=lambda x: 2 * loss(x),
    accuracy=lambda x: float(np.mean(x > 0.5)),
    dim=4,
    n_workers=3,
    smoothness=1.0,
)
assert isinstance(least, ag.Problem)
trace = ag.simulate("ringleader", "linear", n_workers=3, steps=30)
expect("least", ag.replay(trace, least, [0.05, 0.2]).models)
result = ag.replay(trace, most, 0.1, evaluations=3)
for name in ("models", "loss", "gradient_norm", "test_loss", "accuracy"):
    expect(f"most: {name}", getattr(result, name))

found = ag.compare(least, "linear", ["sync", "ace"], until_time=30, seeds=2, evaluations=6,
                   protocol="staged")  # fmt: skip
lines = sorted(found.lines, key=lambda line: line.method)
expect("tuned", [[line.stepsize, line.loss] for line in lines], 1e-6)
