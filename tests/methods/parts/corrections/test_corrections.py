"""Server-side corrections, compared with NumPy and checked in training runs."""

from __future__ import annotations

import math

import numpy as np
import pytest

import asgrad as ag
from asgrad.corrections import Correction, DelayCompensation, Mixing

ALL = [DelayCompensation(), DelayCompensation(2.0, 0.95), Mixing()]
both_precisions = pytest.mark.parametrize("dtype", [np.float64, np.float32])


def corrected(correction: Correction, dtype, lanes: slice) -> np.ndarray:
    """Return three corrected 13-dimensional gradients, for a subset of five lanes."""
    rng = np.random.default_rng(3)
    blocks = rng.normal(size=(3, 3, 13, 5)).astype(dtype)[..., lanes]
    stepsizes = np.linspace(0.1, 1, 5).astype(dtype)[lanes]
    memory = np.zeros((correction.n_blocks(4), *blocks.shape[2:]), dtype)
    outputs = []
    for g, x_read, x_now in blocks:
        out, models = g.copy(), (x_read.copy(), x_now.copy())
        type(correction).kernel(correction.parameters(), out, *models, 2, stepsizes, 1, memory)
        np.testing.assert_array_equal(models, (x_read, x_now))
        outputs.append(out)
    return np.array(outputs)


@both_precisions
@pytest.mark.parametrize("correction", ALL, ids=str)
def test_lanes_are_independent(dtype, correction):
    together = corrected(correction, dtype, slice(None))
    assert together.dtype == dtype
    for lane in range(5):
        alone = corrected(correction, dtype, slice(lane, lane + 1))
        assert together[..., lane].tobytes() == alone[..., 0].tobytes()


def test_delay_compensation_by_hand():
    """g = 2, x_now − x_read = 3 and λ = ½ give 2 + ½·4·3 = 8.

    With m = ½, the mean square is 2 and then 3, and λ is divided by its square root.
    """
    x_read, x_now, stepsizes = np.ones((1, 1)), np.full((1, 1), 4.0), np.ones(1)
    for correction, expected in (
        (DelayCompensation(0.5), [8.0, 8.0]),
        (DelayCompensation(0.5, 0.5), [2 + 6 / math.sqrt(2 + 1e-7), 2 + 6 / math.sqrt(3 + 1e-7)]),
    ):
        memory = np.zeros((correction.n_blocks(4), 1, 1))
        for number in expected:
            g = np.full((1, 1), 2.0)
            type(correction).kernel(
                correction.parameters(), g, x_read, x_now, 1, stepsizes, 0, memory
            )
            assert g.item() == pytest.approx(number, rel=1e-14)


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (
            lambda: DelayCompensation(-1),
            "DelayCompensation: strength must be finite and >= 0, got -1.",
        ),
        (
            lambda: DelayCompensation(1.0, 1.0),
            "DelayCompensation: decay must lie in [0, 1), got 1.",
        ),
        (
            lambda: DelayCompensation(decay="m"),
            "DelayCompensation: decay must be a number, got 'm'.",
        ),
        (lambda: Mixing(0), "Mixing: local_stepsize must be finite and > 0, got 0."),
    ],
)
def test_rejects_invalid_parameters(error_line, make, text):
    assert error_line(make) == text


@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("method", ["pure", "pure:wait=2", "ringleader"])
@pytest.mark.parametrize("correction", ALL, ids=str)
@pytest.mark.slow
def test_threaded_run_replays_bitwise(correction, method, dtype):
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 6), n_workers=3, noise=0.3)
    run = ag.train(problem, (method, correction, "polynomial"), 0.3, steps=60, dtype=dtype)
    # The run may diverge, depending on thread timing; an evaluation would stop the replay early.
    again = ag.replay(run.trace, problem, 0.3, dtype=dtype, evaluations=0)
    np.testing.assert_array_equal(again.models[:, 0], run.model)


@pytest.mark.parametrize("correction", ALL, ids=str)
def test_replay_lanes_are_independent(correction):
    """Includes a diverging lane where the correction allows a large stepsize."""
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 6), n_workers=3, noise=0.3)
    trace = ag.simulate("random", "normal", n_workers=3, steps=80)
    stepsizes = [0.02, min(30.0, correction.largest_stepsize), 0.1, 0.3]
    options = {"recipe": correction, "evaluations": 20}
    together = ag.replay(trace, problem, stepsizes, threads=1, **options)
    for lane, stepsize in enumerate(stepsizes):
        alone = ag.replay(trace, problem, stepsize, **options)
        np.testing.assert_array_equal(together.loss[:, lane], alone.loss[:, 0])
        if lane != 1:
            np.testing.assert_array_equal(together.models[:, lane], alone.models[:, 0])
    assert together.status[1] == "diverged" or stepsizes[1] < 30.0
