"""The blocks of the int2z format: their bytes, their zeros, and their error beside int2."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_array_equal

from asgrad.methods.parts.encoders.wire_formats import (
    add_decoded,
    encode_with_feedback,
    payload_bytes,
)
from support.wire_reference import rounded

pytestmark = pytest.mark.slow

every_dtype = pytest.mark.parametrize("dtype", [np.float32, np.float64])
DIM = 4096


def encode(residual, format="int2z"):
    payload = np.empty(payload_bytes(format, residual.size), np.uint8)
    encode_with_feedback(format, residual, payload)
    return payload


@pytest.mark.parametrize(
    ("values", "levels", "codes", "errors"),
    [
        (
            [1, -5, 4, -3, 7, -1, 1, -7],
            [-6, -2, 2, 7],
            [0b01010101, 0b00111000],
            [-1, 1, 2, -1, 0, 1, -1, -1],
        ),
        (
            [0, 1, -4, -6, 3, 5, 9, -1],
            [-5, -0.0, 4, 9],
            [0b01110000, 0b11000011],
            [0, 1, 1, -1, -1, 1, 0, -1],
        ),
    ],
    ids=["split at -4.3, 0 and 4.3", "with a zero, split at -3.4, 2.2 and 6.9"],
)
def test_bytes_of_a_block(values, levels, codes, errors):
    residual = np.array(values, np.float32)
    assert encode(residual).tobytes() == np.array(levels, np.float32).tobytes() + bytes(codes)
    assert residual.tolist() == errors


@pytest.mark.long
@every_dtype
@pytest.mark.parametrize("density", [0, 0.002, 0.2, 0.5, 0.9, 0.998])
@pytest.mark.parametrize(("shift", "scale"), [(0, 1), (9, 1), (-9, 1), (0, 1e-38), (0, 1e-44)])
def test_unchanged_values_keep_their_bits(dtype, density, shift, scale):
    rng = np.random.default_rng(0)
    is_changed = rng.random(2500) < density
    start = rng.choice([0.0, -0.0, 1e-30, 3.0], 2500).astype(dtype)
    model = start.copy()
    residual = np.zeros_like(model)
    for _ in range(20):
        residual += (is_changed * scale * (shift + rng.standard_t(3, 2500))).astype(dtype)
        expected = residual - rounded("int2z", residual)
        add_decoded("int2z", encode(residual), model)
        assert_array_equal(residual, expected)
    assert model[~is_changed].tobytes() == start[~is_changed].tobytes()
    assert scale < 1 or (model != start)[is_changed].all()


@every_dtype
def test_nothing_outside_the_arrays_is_used(dtype):
    """SIMD loads and stores escape Numba's bounds checks, so the arrays get guard values."""
    rng = np.random.default_rng(0)
    for dim in (*range(1, 18), *range(1016, 1042)):
        values = (rng.normal(size=dim) * (rng.random(dim) < 0.9)).astype(dtype)
        floats = np.pad(values, 8, constant_values=1e6)
        octets = np.full(payload_bytes("int2z", dim) + 16, 0xAA, np.uint8)
        encode_with_feedback("int2z", floats[8:-8], octets[8:-8])
        assert_array_equal(floats[8:-8], values - rounded("int2z", values))
        assert_array_equal(np.delete(octets, np.s_[8:-8]), 0xAA)
        add_decoded("int2z", octets[8:-8], floats[8:-8])
        assert_array_equal(np.delete(floats, np.s_[8:-8]), 1e6)


def measure_errors(format, draw, is_kept):
    """Return the squared error of single updates, and the squared residual under error feedback."""
    rng = np.random.default_rng(0)
    residual = np.zeros(DIM)
    squares = np.empty((300, 2))
    for row in squares:
        update = draw(rng) * is_kept
        residual += update
        encode(residual, format)
        encode(update, format)
        row[:] = np.square(update).sum(), np.square(residual).sum()
    return np.median(squares[100:], axis=0)


@pytest.mark.parametrize(("pruned", "limit"), [(0, 1.02), (0.01, 1.2), (0.2, 1.05), (0.8, 0.75)])
@pytest.mark.parametrize(
    "draw",
    [
        lambda rng: rng.normal(size=DIM),
        lambda rng: rng.standard_t(3, DIM),
        lambda rng: (np.arange(DIM) % 1024 == 0) + 0.1 * rng.normal(size=DIM),
        lambda rng: np.resize([1, *[0] * 255, -1, *[0] * 255], DIM) + 0.1 * rng.normal(size=DIM),
    ],
    ids=["normal", "heavy tails", "persistent outliers", "persistent outliers of both signs"],
)
def test_errors_beside_int2(draw, pruned, limit):
    """Only a block with very few zeros pays for the level that they need."""
    is_kept = np.random.default_rng(1).random(DIM) >= pruned
    is_kept[::256] = True
    ratios = measure_errors("int2z", draw, is_kept) / measure_errors("int2", draw, is_kept)
    assert (ratios < limit).all()
