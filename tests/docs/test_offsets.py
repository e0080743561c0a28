"""The method of examples/offsets.py, against a plain loop and in training."""

import runpy
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad import streams

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_warnings")]

Offsets = runpy.run_path(str(Path(__file__).parents[2] / "examples/offsets.py"))["Offsets"]


def run_plain_loop(trace, problem, stepsize, limit, beta, least, seed):
    """Return the last model. An offset is the explicit weighted sum of its worker's residuals."""
    key, n = streams.stream_key(seed, streams.Purpose.GRADIENT), problem.n_workers
    residuals, weights = [np.zeros((0, problem.dim))] * n, [np.zeros(0)] * n
    models, is_update, last_report = [problem.x0], [], [0] * n
    window, level, m = min(limit, n), 0.0, 0.0
    for step, job in enumerate(trace.contributions.job):
        i, read, x = trace.jobs.worker[job], trace.jobs.read_step[job], models[-1]
        g = problem.gradient(models[read], i, trace.jobs.draw[job], key=key)
        residual = g - level
        is_update.append(min(sum(is_update[last_report[i] :]), step - read) < limit)
        if is_update[-1]:
            h = np.array([w @ r for w, r in zip(weights, residuals, strict=True)])
            noise = sum(w**2 @ (r**2).sum(1) for w, r in zip(weights, residuals, strict=True))
            c = np.clip(2.5 - 3 * noise / (h**2).sum(), 0, 1) if h.any() else 0
            u = g - c * (h[i] - h.mean(axis=0))
            level = level + (g - c * h[i] - level) / window
            b = beta ** (1 / window)
            m = b * m + (1 - b) / (1 - beta) * u
            x = x - stepsize * (u + beta * m) / window
        a = max(6 / (len(weights[i]) + 6), least)
        weights[i] = np.append((1 - a) * weights[i], a)
        residuals[i] = np.vstack([residuals[i], residual])
        last_report[i] = step + 1
        models.append(x)
    return models[-1]


@pytest.mark.parametrize("seed", range(6))
def test_replay_equals_a_plain_loop(seed):
    rng = np.random.default_rng(seed)
    n, limit = rng.integers(2, 8, 2).tolist()
    parameters = limit, [0.0, 0.7, 0.9][seed % 3], [0.15, 0.0][seed % 2]
    problem = ag.problems.Quadratic(rng.random(4), n_workers=n, heterogeneity=0.3, noise=0.3)
    times = "exponential:scale=linear" + "+outages:uptime=40,downtime=10" * (seed > 1)
    trace = ag.simulate(Offsets(*parameters), times, n_workers=n, steps=250, seed=seed)
    models = ag.replay(trace, problem, [0.05, 0.1]).models
    for model, stepsize in zip(models.T, (0.05, 0.1), strict=True):
        expected = run_plain_loop(trace, problem, stepsize, *parameters, seed)
        np.testing.assert_allclose(model, expected, atol=1e-10)


def test_removes_the_bias_of_pure():
    problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="label", regularization=0.1)
    biased, corrected = (
        ag.replay(ag.simulate(m, "linear", n_workers=4, steps=4000), problem, rate).gradient_norm[
            -1, 0
        ]
        for m, rate in (("pure", 0.05), (Offsets(), 4 * 0.05))  # it divides the rate by N = 4
    )
    assert corrected < 1e-3 * biased


def test_trains_a_network_on_threads_and_resumes(tmp_path, no_warnings_on_threads):
    problem = ag.problems.ConvNet("digits", channels=[4], n_workers=3, split="label", batch=8)
    options = {"workers": ag.Threads(), "checkpoints": ag.Checkpoints(tmp_path)}
    ag.train(problem, Offsets(momentum=0.7), 0.05, steps=40, **options)
    run = ag.train(problem, Offsets(momentum=0.7), 0.05, steps=80, resume=True, **options)
    assert run.trace.n_steps == 80
    assert not np.allclose(run.model, problem.x0)
    np.testing.assert_array_equal(ag.replay(run.trace, problem, 0.05).models[:, 0], run.model)


@pytest.mark.parametrize("options", [{"max_delay": 0}, {"momentum": 1.0}, {"least_weight": -1}])
def test_invalid_parameters(options):
    with pytest.raises(ag.AsgradError, match=f"Offsets: {next(iter(options))} must be"):
        Offsets(**options)
