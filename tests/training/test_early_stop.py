"""Stopping a run from an evaluation callback."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.training import EarlyStop, StopReason

pytestmark = pytest.mark.slow

OPTIONS = {"workers": ag.Virtual("fixed"), "evaluate_every": 1}


class Bowl(ag.Problem):
    """f(x) = x²/2 with x_0 = 1."""

    dim, n_workers, x0 = 1, 1, np.ones(1)

    def gradient(self, x, worker, draw=0, rng=None):
        return x

    def loss(self, x):
        return float(x[0] ** 2 / 2)

    def full_gradient(self, x):
        return x


def test_callback_returning_true_stops_run():
    seen = []

    def callback(step, time, loss, gradient_norm, model):
        seen.append((step, model))
        return step == 7

    run = ag.train(Bowl(), "pure", 0.1, steps=100, on_evaluation=callback, **OPTIONS)
    assert run.status == StopReason.CALLBACK
    assert run.trace.header.stopped_by == "callback"
    assert [step for step, _ in seen] == list(range(8))
    np.testing.assert_allclose([x[0] for _, x in seen], 0.9 ** np.arange(8.0))
    np.testing.assert_array_equal(run.model, seen[-1][1])
    np.testing.assert_array_equal(ag.replay(run.trace, Bowl(), 0.1).models[:, 0], run.model)


@pytest.mark.parametrize("workers", [ag.Threads(), ag.SharedMemory()])
def test_callback_stops_real_workers(workers):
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
def test_numpy_and_torch_booleans_stop_run(kind):
    number = np.float32 if kind == "numpy" else pytest.importorskip("torch").tensor
    kwargs = {"on_evaluation": lambda step, loss: number(loss) < 0.3, **OPTIONS}
    run = ag.train(Bowl(), "pure", 0.1, steps=50, **kwargs)
    assert (run.status, run.trace.n_steps) == (StopReason.CALLBACK, 3)  # 0.81³/2 = 0.266
    kwargs["on_evaluation"] = lambda step, loss: number(loss)
    assert ag.train(Bowl(), "pure", 0.1, steps=5, **kwargs).status == StopReason.STEPS


def test_early_stop_after_patience():
    """Each step maps x to −1.1 x, so the initial model is the best."""
    stop = EarlyStop("loss", patience=3)
    run = ag.train(Bowl(), "pure", 2.1, steps=100, on_evaluation=stop, **OPTIONS)
    assert run.status == StopReason.CALLBACK
    assert run.steps.tolist() == [0, 1, 2, 3]
    assert (stop.step, stop.best, stop.model.tolist()) == (0, 0.5, [1.0])
    assert repr(stop) == "<EarlyStop('loss', patience=3, min_delta=0): 0.5 at step 0>"


def test_small_improvements_do_not_count():
    """f = 0.81^s/2 falls by 0.0505 in step 4 and by 0.0409 in step 5."""
    stop = EarlyStop("loss", patience=1, min_delta=0.05)
    run = ag.train(Bowl(), "pure", 0.1, steps=100, on_evaluation=stop, **OPTIONS)
    assert (stop.step, run.trace.n_steps) == (4, 5)


def test_unknown_measure_is_rejected(error_line):
    assert "test_loss" in error_line(lambda: EarlyStop("f1"))


def test_unavailable_measure_is_rejected(error_line):
    stop = EarlyStop()
    # state from an earlier run with a test loss
    stop(0, 0.0, 1.0, 1.0, 1.0, test_loss=1.0, model=np.ones(1))
    train = lambda: ag.train(Bowl(), "pure", 0.1, steps=9, on_evaluation=stop, **OPTIONS)  # noqa: E731
    assert "test_loss must be measured in the run" in error_line(train)


def test_early_stop_resets_for_new_run():
    stop = EarlyStop("loss", patience=2)
    for stepsize in (2.0, 0.5):  # the first oscillates between 1 and −1; the second converges
        run = ag.train(Bowl(), "pure", stepsize, steps=9, on_evaluation=stop, **OPTIONS)
    assert (run.trace.n_steps, stop.step) == (9, 9)
