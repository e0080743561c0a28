"""Gradient clipping, compared with NumPy."""

from __future__ import annotations

import math

import numpy as np
import pytest

from asgrad.encoders import Clip, Encoder

both_precisions = pytest.mark.parametrize("dtype", [np.float64, np.float32])


def encoded(encoder: Encoder, g: np.ndarray) -> np.ndarray:
    """Return the kernel's output for a gradient."""
    out = np.ascontiguousarray(g).copy()
    memory = np.zeros((0, *g.shape), g.dtype)
    type(encoder).kernel(encoder.parameters(), out, 2, 7, 11, memory, np.zeros(0, np.int64))
    assert out.dtype == g.dtype
    return out


def gradients(dtype, n_lanes: int) -> np.ndarray:
    """Return gradients with norms from about 0.01 to 1000."""
    rng = np.random.default_rng(n_lanes)
    sizes = 10.0 ** rng.uniform(-2, 3, n_lanes)
    return (sizes * rng.normal(size=(11, n_lanes))).astype(dtype)


@both_precisions
@pytest.mark.parametrize("threshold", [1e-3, 1.0, 20.0])
@pytest.mark.parametrize("n_lanes", [1, 2, 9])
def test_matches_formula(dtype, threshold, n_lanes):
    g = gradients(dtype, n_lanes)
    norms = np.linalg.norm(g.astype(np.float64), axis=0)
    expected = np.minimum(1, threshold / norms) * g
    precision = 1e-14 if dtype == np.float64 else 1e-6
    np.testing.assert_allclose(encoded(Clip(threshold), g), expected, rtol=precision)


@both_precisions
def test_small_gradient_is_unchanged(dtype):
    g = gradients(dtype, 5)
    np.testing.assert_array_equal(encoded(Clip(1e6), g), g)
    np.testing.assert_array_equal(encoded(Clip(1.0), np.zeros((4, 2), dtype)), 0)
    edge = np.array([[3.0], [4.0]], dtype)
    np.testing.assert_array_equal(encoded(Clip(5.0), edge), edge)


def test_norm_may_overflow():
    np.testing.assert_allclose(encoded(Clip(1.0), np.full((4, 1), 1.7e308)), 0.5, rtol=1e-12)


@both_precisions
def test_lanes_are_independent(dtype):
    g = gradients(dtype, 7)
    together = encoded(Clip(0.5), g)
    for lane in range(7):
        alone = encoded(Clip(0.5), g[:, lane : lane + 1].copy())
        assert together[:, lane].tobytes() == alone.tobytes()


def test_diverged_lane_does_not_affect_others():
    g = gradients(np.float64, 3)
    expected = encoded(Clip(0.5), g)
    for bad_value in (np.nan, np.inf):
        corrupted = g.copy()
        corrupted[:, 1] = bad_value
        np.testing.assert_array_equal(encoded(Clip(0.5), corrupted)[:, [0, 2]], expected[:, [0, 2]])
        assert not np.isfinite(encoded(Clip(0.5), corrupted)[:, 1]).any()


def test_clips_large_float32_gradient():
    g = np.array([[3e37], [4e37]], np.float32)
    np.testing.assert_allclose(encoded(Clip(5.0), g), [[3.0], [4.0]], rtol=1e-6)


def test_is_stateless():
    assert Clip().n_blocks() == 0
    assert Clip().name == "clip"
    assert Clip().parameters().dtype == np.float64


@pytest.mark.parametrize(
    ("threshold", "text"),
    [
        (0, "Clip: threshold must be finite and > 0, got 0."),
        (-1, "Clip: threshold must be finite and > 0, got -1."),
        (math.nan, "Clip: threshold must be finite and > 0, got nan."),
        (math.inf, "Clip: threshold must be finite and > 0, got inf."),
        ("1", "Clip: threshold must be a number, got '1'."),
        (None, "Clip: threshold must be a number, got None."),
    ],
)
def test_rejects_invalid_threshold(error_line, threshold, text):
    assert error_line(lambda: Clip(threshold)) == text
