"""Declared error bounds of encoders, on random and worst-case vectors."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from asgrad.encoders import QSGD, Natural, PowerSGD, Quantize, RandK, Sign, TopK
from support.encoder_calls import encoded

pytestmark = pytest.mark.slow

DRAWS = 40
SHARES = st.sampled_from([0.01, 0.1, 0.5, 1.0])
BUCKETS = st.sampled_from([2, 3, 4, 8, 40, 1024])
KINDS = {
    "top-k": st.builds(TopK, share=SHARES),
    "rand-k": st.builds(RandK, share=SHARES, unbiased=st.booleans()),
    "sign": st.just(Sign()),
    "qsgd": st.builds(QSGD, st.integers(1, 15), bucket=BUCKETS, feedback=st.booleans()),
    "nearest": st.builds(Quantize, st.integers(1, 12), bucket=BUCKETS),
    "CGX": st.just(Quantize()),
    "stochastic": st.builds(
        Quantize, st.integers(1, 8), bucket=BUCKETS, rounding=st.just("stochastic")
    ),
    "natural": st.just(Natural()),
    "power-sgd": st.builds(PowerSGD, st.integers(1, 3), reuse=st.booleans()),
}


def make_vector(dim: int, seed: int, kind: str) -> np.ndarray:
    """Return a worst-case or a typical vector of the given kind."""
    rng = np.random.default_rng(seed)
    signs, spike = rng.choice([-1.0, 1.0], dim), np.eye(1, dim, rng.integers(dim))[0]
    return {
        "normal": rng.normal(size=dim),
        "heavy tails": rng.standard_cauchy(dim),
        "equal magnitudes": signs,
        "one-hot": spike,
        "between powers": signs * 4 / 3,
        "between levels": np.resize([1.0, -1.0, *[0.0] * int(rng.integers(1, 7))], dim),
    }[kind]


SHAPES = [
    "normal",
    "heavy tails",
    "equal magnitudes",
    "one-hot",
    "between powers",
    "between levels",
]
NUMBERS = st.sampled_from([0.0, 1.0, -1.0, 1 / 15, 1e-3, 1e4]) | st.floats(-100, 100).filter(
    lambda number: abs(number) > 1e-9
)
VECTORS = arrays(np.float64, st.integers(1, 12), elements=NUMBERS) | st.builds(
    make_vector,
    st.sampled_from([1, 2, 9, 64, 100, 1030]),
    st.integers(0, 99),
    st.sampled_from(SHAPES),
)


def relative_errors(encoder, g: np.ndarray, draws: int) -> np.ndarray:
    """Return (C(g) − g)/‖g‖, with one row per draw."""
    outputs = np.array([encoded(encoder, g[:, None], draw)[:, 0] for draw in range(draws)], float)
    return (outputs - g) / (np.linalg.norm(g.astype(float)) or 1.0)


@pytest.mark.parametrize("kind", KINDS)
@settings(max_examples=60, deadline=None, derandomize=True)
@given(data=st.data(), g=VECTORS, dtype=st.sampled_from([np.float64, np.float32]),
       power=st.sampled_from([-40, 0, 30]))  # fmt: skip
def test_declared_constants_hold(kind, data, g, dtype, power):
    """Bounds hold per draw for deterministic encoders, and otherwise within five standard errors.

    Where ω is given, E C(g) = g is checked too. Rare events may not occur in so few draws; the
    5/DRAWS slack covers an encoder that almost always drops almost everything.
    """
    encoder, g = data.draw(KINDS[kind]), (g * 2.0**power).astype(dtype)
    errors = relative_errors(encoder, g, 2 if encoder.is_deterministic else DRAWS)
    squares, rounding = np.square(errors).sum(axis=1), 20 * np.finfo(dtype).eps
    slack = 0 if encoder.is_deterministic else 5 * squares.std() / math.sqrt(DRAWS) + 5 / DRAWS
    gamma, omega = encoder.contraction(g.size), encoder.variance(g.size)
    assert math.isfinite(encoder.distortion(g.size))
    for bound in (gamma, omega, encoder.distortion(g.size)):
        assert not squares.mean() > bound + min(slack, 5 * bound) + rounding
    assert not np.linalg.norm(errors.mean(axis=0)) > 5 * math.sqrt(omega / DRAWS) + rounding


@pytest.mark.parametrize(
    ("encoder", "worst", "constant"),
    [
        (TopK(k=4), np.ones(16), 1 - 4 / 16),
        (RandK(k=4, unbiased=False), np.ones(16), 1 - 4 / 16),
        (RandK(k=4), np.ones(16), 16 / 4 - 1),
        (Sign(), np.eye(1, 16)[0], 1 - 1 / 16),
        (Natural(), np.full(16, 4 / 3), 1 / 8),
        (QSGD(2, bucket=None), np.ones(16), 1.0),  # each value is 1/4 of the norm and off by 1/4
    ],
    ids=str,
)
def test_constants_are_tight(encoder, worst, constant):
    """Each encoder attains its bound on a hand-picked vector."""
    assert np.nanmin([encoder.contraction(16), encoder.variance(16)]) >= constant - 1e-12
    squares = np.square(relative_errors(encoder, worst, 2000)).sum(axis=1)
    assert squares.mean() == pytest.approx(constant, rel=0.02)
    if not isinstance(encoder, QSGD):  # QSGD's published bound is not tight
        assert np.nanmin([encoder.contraction(16), encoder.variance(16)]) == pytest.approx(constant)


def test_default_quantize_is_not_contractive():
    """In [−1, 1], each zero is off by half the unit 2/15: an error of 1022/15² for ‖g‖² = 2."""
    g = np.append([1.0, -1.0], np.zeros(1022))
    assert np.square(relative_errors(Quantize(), g, 1)).sum() == pytest.approx(1022 / 15**2 / 2)
    assert Quantize().distortion(1024) == pytest.approx(1022 / 15**2 / 2)
    assert math.isnan(Quantize().contraction(1024))
