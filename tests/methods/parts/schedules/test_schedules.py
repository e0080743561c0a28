"""Tests of stepsize schedules and weight decay, mostly against PyTorch."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay.replay import replayed_models

GAMMA = 0.3


class Slope(ag.Problem):
    """f(x) = x: a step moves by the stepsize."""

    dim, n_workers = 1, 1

    def gradient(self, x, worker, draw=0, rng=None):
        return np.ones(1)

    def loss(self, x):
        return float(x[0])

    def full_gradient(self, x):
        return np.ones(1)


def effective_stepsizes(text: str, times: str = "fixed", steps: int = 40) -> np.ndarray:
    """Return the stepsizes γ_s of a recipe with one worker, inferred from its models."""
    trace = ag.simulate(text, times, n_workers=1, steps=steps)
    models = [x[0] for x in replayed_models(trace, Slope(), GAMMA, range(steps + 1))]
    return -np.diff(models)


def pytorch_stepsizes(make, steps: int = 40) -> np.ndarray:
    """Return the learning rate of a PyTorch scheduler at each step."""
    torch = pytest.importorskip("torch")
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=GAMMA)
    scheduler, rates = make(torch.optim.lr_scheduler, optimizer), []
    for _ in range(steps):
        rates.append(scheduler.get_last_lr()[0])
        optimizer.step()
        scheduler.step()
    return np.array(rates)


@pytest.mark.parametrize(
    ("text", "make"),
    [
        ("cosine:length=40,least=0.1", lambda s, o: s.CosineAnnealingLR(o, 40, 0.1 * GAMMA)),
        ("linear-decay:length=25,least=0.2", lambda s, o: s.LinearLR(o, 1, 0.2, 25)),
        ("step-decay:length=9,factor=0.5", lambda s, o: s.StepLR(o, 9, 0.5)),
        ("warm-up:length=10", lambda s, o: s.LinearLR(o, 0.1, 1, 9)),
        (
            "cosine:length=40,warm_up=10",
            lambda s, o: s.SequentialLR(
                o, [s.LinearLR(o, 0.1, 1, 9), s.CosineAnnealingLR(o, 30)], [10]
            ),
        ),
    ],
)
@pytest.mark.slow
def test_schedules_match_pytorch(text, make):
    np.testing.assert_allclose(
        effective_stepsizes(f"pure+{text}"), pytorch_stepsizes(make), atol=1e-9
    )


def test_schedule_by_seconds_or_gradients():
    text = "linear-decay:length=20,least=0.5,by="
    by_steps = effective_stepsizes(f"pure+{text}steps")
    by_time = effective_stepsizes(f"pure+{text}seconds", "fixed:scale=2")
    step_times = 2.0 * np.arange(1, 41)
    expected = GAMMA * (1 - 0.5 * np.minimum(step_times / 20, 1))
    np.testing.assert_allclose(by_time, expected, rtol=1e-9)
    by_gradients = effective_stepsizes(f"buffered:2+{text}gradients")
    np.testing.assert_allclose(by_gradients[:20], by_steps[:40:2], rtol=1e-9)


@pytest.mark.parametrize("by", ["steps", "seconds", "gradients"])
@pytest.mark.parametrize("method", ["pure", "rennala:batch=3", "ringleader", "buffered:2"])
def test_training_with_schedule_replays_and_resumes(method, by, tmp_path):
    pytest.importorskip("safetensors")
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 6), n_workers=3, noise=0.3)
    length = 0.01 if by == "seconds" else 30
    text = f"{method}+cosine:length={length},least=0.1,warm_up={length / 5},by={by}+local-steps:n=2"
    run = ag.train(problem, text, 0.1, steps=40)
    np.testing.assert_array_equal(ag.replay(run.trace, problem, 0.1).models[:, 0], run.model)
    options = {"workers": ag.Virtual("exponential:scale=0.001")}
    uninterrupted = ag.train(problem, text, 0.1, steps=40, **options)
    options["checkpoints"] = ag.Checkpoints(tmp_path)
    ag.train(problem, text, 0.1, steps=17, **options)
    resumed = ag.train(problem, text, 0.1, steps=40, resume=True, **options)
    np.testing.assert_array_equal(resumed.model, uninterrupted.model)


@pytest.mark.parametrize(
    ("text", "make"),
    [
        ("sgd:weight_decay=0.1", lambda o, p: o.SGD(p, 0.1, weight_decay=0.1)),
        (
            "heavy-ball:momentum=0.8,weight_decay=0.1",
            lambda o, p: o.SGD(p, 0.1, momentum=0.8, weight_decay=0.1),
        ),
        (
            "nesterov:weight_decay=0.1",
            lambda o, p: o.SGD(p, 0.1, momentum=0.9, weight_decay=0.1, nesterov=True),
        ),
        ("adam:weight_decay=0.1", lambda o, p: o.Adam(p, 0.1, weight_decay=0.1)),
        (
            "adam:weight_decay=0.1,decoupled=true",
            lambda o, p: o.AdamW(p, 0.1, weight_decay=0.1),
        ),
    ],
)
@pytest.mark.slow
def test_weight_decay_matches_pytorch(text, make):
    torch = pytest.importorskip("torch")
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 6), n_workers=1, x0=np.ones(6))
    x = torch.ones(6, dtype=torch.float64, requires_grad=True)
    optimizer = make(torch.optim, [x])
    for _ in range(30):
        x.grad = torch.tensor(problem.full_gradient(x.detach().numpy()))
        optimizer.step()
    trace = ag.simulate(f"pure+{text}", "fixed", n_workers=1, steps=30)
    model = ag.replay(trace, problem, 0.1).models[:, 0]
    np.testing.assert_allclose(model, x.detach().numpy(), rtol=1e-6)


def test_tiny_schedule_length_decays_immediately():
    assert effective_stepsizes("pure+step-decay:length=1e-320,factor=0.5")[1:].max() < 1e-11


def test_invalid_schedule_is_rejected(error_line):
    assert "got None" in error_line(lambda: ag.schedules.Cosine(warm_up=None))
    assert "must be less than length = 10, got 20" in error_line(
        lambda: ag.schedules.Cosine(10, 0, 20)
    )
    workers = ag.SharedMemory(scheme="downpour")
    text = error_line(lambda: ag.train(Slope(), "pure+warm-up", 0.1, workers=workers, steps=3))
    assert "steps are numbered only when they are merged" in text
    assert "such as hogwild" in text
