"""The blocks of the int2 format: their bytes, extreme values, and error feedback over time."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_array_equal

from asgrad.methods.parts.encoders.wire_formats import (
    add_decoded,
    encode_with_feedback,
    payload_bytes,
    quantize,
)
from support.wire_reference import rounded

pytestmark = pytest.mark.slow

every_dtype = pytest.mark.parametrize("dtype", [np.float32, np.float64])
FLOAT32 = np.finfo(np.float32)
DIM = 2048


def encode(residual):
    payload = np.empty(payload_bytes("int2", residual.size), np.uint8)
    encode_with_feedback("int2", residual, payload)
    return payload


def test_bytes_of_a_block():
    """The root mean square is 4, and a magnitude that equals it is low."""
    residual = np.array([1, -5, 0, 4, -3, 7, 2, -2, -6], np.float32)
    levels = np.array([2, 6], np.float32).tobytes()
    assert encode(residual).tobytes() == levels + bytes([0b10010010, 0b00100010, 1, 1])
    assert residual.tolist() == [-1, 1, -2, 2, -1, 1, 0, 0, 0]


@every_dtype
@pytest.mark.parametrize("dim", [1, 13, 1024, 1500])
@pytest.mark.parametrize("magnitude", [0, FLOAT32.tiny, np.float32(0.1), FLOAT32.max])
def test_equal_magnitudes_are_exact(dtype, dim, magnitude):
    values = (magnitude * np.random.default_rng(0).choice([-1, 1], dim)).astype(dtype)
    residual, decoded = values.copy(), np.zeros_like(values)
    add_decoded("int2", encode(residual), decoded)
    assert_array_equal(decoded, values)
    assert not residual.any()


@every_dtype
@pytest.mark.parametrize("scale", [1e-44, 1e-39, 2 * FLOAT32.tiny, FLOAT32.max])
def test_denormal_and_huge_values_match_numpy(dtype, scale):
    values = (np.random.default_rng(0).uniform(-1, 1, 1500) * scale).astype(dtype)
    residual, decoded = values.copy(), np.zeros_like(values)
    add_decoded("int2", encode(residual), decoded)
    assert np.isfinite(residual).all()
    assert_array_equal(decoded, rounded("int2", values))
    assert_array_equal(residual, values - decoded)


@every_dtype
def test_nothing_outside_the_arrays_is_used(dtype):
    """SIMD loads and stores escape Numba's bounds checks, so the arrays get guard values."""
    rng = np.random.default_rng(0)
    for dim in (*range(1, 18), *range(1016, 1042)):
        values, size = rng.normal(size=dim).astype(dtype), payload_bytes("int2", dim)
        floats = np.pad(values, 8, constant_values=1e6)
        octets = np.full(size + 16, 0xAA, np.uint8)
        encode_with_feedback("int2", floats[8:-8], octets[8:-8])
        assert_array_equal(floats[8:-8], values - rounded("int2", values))
        assert_array_equal(np.delete(octets, np.s_[8:-8]), 0xAA)
        octets[-10:-8] = 0xFF  # including the unused bits of the last group
        add_decoded("int2", octets[8:-8], floats[8:-8])
        assert_array_equal(np.delete(floats, np.s_[8:-8]), 1e6)


@every_dtype
@pytest.mark.slow
def test_stride_does_not_change_a_bit(dtype):
    lanes = np.random.default_rng(0).standard_cauchy((2500, 3)).astype(dtype)
    residual = lanes[:, 1].copy()
    expected = encode(residual)
    payload = np.empty_like(expected)
    quantize(2, lanes[:, 1], payload)
    assert_array_equal(payload, expected)
    assert lanes[:, 1].tobytes() == residual.tobytes()


def embedding_rows(rng):
    return (rng.normal(size=(DIM // 16, 16)) * (rng.random((DIM // 16, 1)) < 0.02)).ravel()


def persistent_outliers(rng):
    return (np.arange(DIM) % 1024 == 0) + 0.1 * rng.normal(size=DIM)


@pytest.mark.parametrize(
    ("draw", "limit"),
    [
        (lambda rng: rng.normal(size=DIM), 0.5),
        (lambda rng: rng.standard_t(3, DIM), 1),
        (embedding_rows, 1),
        (persistent_outliers, 4),
    ],
    ids=["normal", "heavy tails", "embedding rows", "persistent outliers"],
)
def test_residual_stays_bounded(draw, limit):
    """The norm of all that has not been sent levels off below that of `limit` updates."""
    rng, residual, squares = np.random.default_rng(0), np.zeros(DIM), np.empty((2000, 2))
    unsent = np.zeros(DIM)
    for row in squares:
        update = draw(rng)
        residual += update
        unsent += update
        decoded = np.zeros(DIM)
        add_decoded("int2", encode(residual), decoded)
        unsent -= decoded
        row[:] = update @ update, unsent @ unsent
    earlier, later = np.sqrt(np.median(squares[1000:, 1].reshape(2, -1), axis=1))
    assert later < limit * np.sqrt(squares[:, 0].mean())
    assert later < 1.1 * earlier
