"""Callbacks that see the model, and end a run."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.training import EarlyStop, StopReason

OPTIONS = {"workers": ag.Virtual("fixed"), "evaluate_every": 1}


class Bowl(ag.Problem):
    """f(x) = x²/2 from 1."""

    dim, n_workers, x0 = 1, 1, np.ones(1)

    def gradient(self, x, worker, draw=0, rng=None):
        return x

    def loss(self, x):
        return float(x[0] ** 2 / 2)

    def full_gradient(self, x):
        return x


def test_a_callback_that_returns_true_ends_the_run():
    """At once in virtual time; what it was shown is the model at that moment, in its trace too."""
    seen = []

    def look(step, time, loss, gradient_norm, model):
        seen.append((step, model))
        return step == 7

    run = ag.train(Bowl(), "pure", 0.1, steps=100, on_evaluation=look, **OPTIONS)
    assert run.status == StopReason.CALLBACK
    assert run.trace.header.stopped_by == "callback"
    assert [step for step, _ in seen] == list(range(8))
    np.testing.assert_allclose([x[0] for _, x in seen], 0.9 ** np.arange(8.0))
    np.testing.assert_array_equal(run.model, seen[-1][1])
    np.testing.assert_array_equal(ag.replay(run.trace, Bowl(), 0.1).models[:, 0], run.model)


@pytest.mark.parametrize("workers", [ag.Threads(), ag.SharedMemory()])
def test_threads_are_ended_too(workers):
    """They would take a minute; other things that callbacks return mean nothing."""
    seen = []
    options = {"workers": workers, "until_time": 60, "evaluate_every": 0.01}
    run = ag.train(
        Bowl(), "pure", 1e-9, on_evaluation=lambda *_: seen.append(1) or len(seen) >= 3, **options
    )
    assert run.status == StopReason.CALLBACK
    more = ag.train(
        Bowl(), "pure", 0.1, steps=9, on_evaluation=lambda *_: "no", workers=ag.Virtual("fixed")
    )
    assert more.status == StopReason.STEPS


@pytest.mark.parametrize("kind", ["numpy", "torch"])
def test_a_comparison_ends_a_run_whoever_makes_it(kind):
    """NumPy's and PyTorch's True are none of Python's; other numbers mean nothing."""
    number = np.float32 if kind == "numpy" else pytest.importorskip("torch").tensor
    told = {"on_evaluation": lambda step, loss: number(loss) < 0.3, **OPTIONS}
    run = ag.train(Bowl(), "pure", 0.1, steps=50, **told)
    assert (run.status, run.trace.n_steps) == (StopReason.CALLBACK, 3)  # 0.81³/2 = 0.266
    told["on_evaluation"] = lambda step, loss: number(loss)
    assert ag.train(Bowl(), "pure", 0.1, steps=5, **told).status == StopReason.STEPS


def test_a_run_ends_when_a_measure_does_not_improve():
    """x jumps to −1.1 x: f grows, the best model is the first; three worse ones are enough."""
    stop = EarlyStop("loss", patience=3)
    run = ag.train(Bowl(), "pure", 2.1, steps=100, on_evaluation=stop, **OPTIONS)
    assert run.status == StopReason.CALLBACK
    assert run.steps.tolist() == [0, 1, 2, 3]
    assert (stop.step, stop.best, stop.model.tolist()) == (0, 0.5, [1.0])
    assert repr(stop) == "<EarlyStop('loss', patience=3, least=0): 0.5 at step 0>"


def test_improvements_that_are_too_small_do_not_count():
    """f = 0.81^s/2 falls by 0.0505 in its fourth step, and by 0.0409 in its fifth."""
    stop = EarlyStop("loss", patience=1, least=0.05)
    run = ag.train(Bowl(), "pure", 0.1, steps=100, on_evaluation=stop, **OPTIONS)
    assert (stop.step, run.trace.n_steps) == (4, 5)


def test_a_measure_that_there_is_not_is_refused(refused):
    """With those that there are."""
    assert "test_loss" in refused(lambda: EarlyStop("f1"))


def test_a_measure_that_a_run_does_not_have_is_refused(refused):
    """Its NaN would never improve, and end the run without a word."""
    stop = EarlyStop()
    stop(0, 0.0, 1.0, 1.0, 1.0, test_loss=1.0, model=np.ones(1))  # of a run before, which had one
    train = lambda: ag.train(Bowl(), "pure", 0.1, steps=9, on_evaluation=stop, **OPTIONS)  # noqa: E731
    assert "test_loss must be measured in the run" in refused(train)


def test_one_rule_ends_run_after_run():
    """Each is looked at anew from its x_0."""
    stop = EarlyStop("loss", patience=2)
    for stepsize in (2.0, 0.5):  # from 1 to −1 and back: no better than x_0; then ever better
        run = ag.train(Bowl(), "pure", stepsize, steps=9, on_evaluation=stop, **OPTIONS)
    assert (run.trace.n_steps, stop.step) == (9, 9)
