"""The wire formats, and the encoders that use them."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad.methods.parts.encoders.encoded_update import as_array
from asgrad.methods.parts.encoders.wire_formats import (
    FORMATS,
    add_decoded,
    encode_with_feedback,
    payload_bytes,
)
from asgrad.serving.payload_encoder import PayloadEncoder, read_payload
from support.wire_reference import rounded

pytestmark = pytest.mark.slow

every_format = pytest.mark.parametrize("format", FORMATS)
every_dtype = pytest.mark.parametrize("dtype", [np.float32, np.float64])
ENCODERS = {
    "int2": ag.encoders.Int2,
    "int8": ag.encoders.Int8,
    "bf16": ag.encoders.BFloat16,
    "int2z": ag.encoders.Int2Z,
}


def send(format: str, values: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the payload, the decoded values and the residual."""
    residual, decoded = values.copy(), np.zeros_like(values)
    payload = np.empty(payload_bytes(format, values.size), np.uint8)
    encode_with_feedback(format, residual, payload)
    unaligned = np.frombuffer(b"\0" + payload.tobytes(), np.uint8, offset=1)  # also read-only
    add_decoded(format, unaligned, decoded)
    return payload, decoded, residual


def make_values(dim: int, dtype: type) -> np.ndarray:
    """Return random values whose magnitude changes from block to block."""
    rng = np.random.default_rng(dim)
    return (rng.normal(size=dim) * np.logspace(-9, 9, dim)).astype(dtype)


def test_payload_sizes():
    assert [payload_bytes("int8", dim) for dim in (0, 1, 1024, 1025)] == [0, 5, 1028, 1033]
    assert payload_bytes("bf16", 7) == 14
    assert [payload_bytes("int2", dim) for dim in (0, 1, 9, 1024, 1025)] == [0, 10, 12, 264, 274]
    assert [payload_bytes("int2z", dim) for dim in (0, 1, 9, 1024, 1025)] == [0, 18, 20, 272, 290]


@every_format
@every_dtype
@pytest.mark.parametrize("dim", [1, 7, 1024, 2500])
def test_matches_numpy(format, dtype, dim):
    values = make_values(dim, dtype)
    _, decoded, residual = send(format, values)
    assert_array_equal(decoded, rounded(format, values))
    assert_array_equal(residual, values - decoded)
    squares = [np.square(vector, dtype=float).sum() for vector in (residual, values)]
    assert squares[0] <= ENCODERS[format]().contraction(dim) * squares[1]


def test_bf16_rounds_ties_to_even():
    values = np.array([1 + 2**-8, 1 + 3 * 2**-8, -1 - 2**-8, 1 + 2**-8 + 2**-23], np.float32)
    assert send("bf16", values)[1].tolist() == [1, 1 + 2**-6, -1, 1 + 2**-7]


@every_format
def test_vector_can_be_split_at_blocks(format):
    values = make_values(2500, np.float32)
    halves = [send(format, half)[0] for half in np.split(values, [2048])]
    assert_array_equal(np.concatenate(halves), send(format, values)[0])


@every_format
@every_dtype
@pytest.mark.parametrize("bits", [0x7F800000, 0xFF800000, 0x7FC00000, 0x7F800001, 0xFFFFFFFF])
@pytest.mark.parametrize("index", [0, 1500, 2047])
def test_nonfinite_value_stays_nonfinite(format, dtype, bits, index):
    values = np.ones(2050, np.float32)
    values.view(np.uint32)[index] = bits
    with np.errstate(invalid="ignore"):
        _, decoded, _ = send(format, values.astype(dtype))
    assert not np.isfinite(decoded[index])
    assert np.isfinite(decoded[2048:]).all()


@every_format
def test_values_outside_float32_range(format):
    assert not np.isfinite(send(format, np.array([1e39, 1.0]))[1][0])
    for values in (np.zeros(3), np.array([1e-60, -1e-200, 0])):
        _, decoded, residual = send(format, values)
        assert not decoded.any()
        assert_array_equal(residual, values)


@every_format
@pytest.mark.parametrize("value", [np.nan, -np.nan, np.inf, -np.inf, 1e45, -1e45])
@pytest.mark.parametrize("index", [0, 1030])
def test_worker_drops_an_update_that_the_format_cannot_hold(format, value, index):
    encoder, update = ENCODERS[format](), np.zeros(1031)
    sender = PayloadEncoder(encoder, update.size, "float64", 0, 0)
    update[index] = value
    assert sender.encode(lambda out: np.add(out, update, out), 0) is None
    payload = sender.encode(lambda out: np.subtract(out, 127, out), 1)
    assert_array_equal(as_array(read_payload(encoder, payload, update.size, "float64")), -127)


@pytest.mark.parametrize(("format", "sign_byte"), [("int8", 1031), ("int2", 3), ("int2", 271)])
def test_corrupt_payload_changes_nothing(format, sign_byte, error_line):
    payload, out = send(format, make_values(1030, np.float32))[0], np.zeros(1030, np.float32)
    for wrong in (payload[:0], payload[:-1], np.append(payload, payload[:1])):
        assert f"{payload.size} uint8" in error_line(partial(add_decoded, format, wrong, out))
    payload[sign_byte] |= 0x80
    assert "corrupt" in error_line(lambda: add_decoded(format, payload, out))
    assert not out.any()


@every_format
def test_empty_vector(format):
    assert [array.size for array in send(format, np.zeros(0))] == [0, 0, 0]


def test_mismatched_arrays_are_rejected(error_line):
    values, payload = np.ones(8), np.zeros(12, np.uint8)
    assert "12 uint8, got uint8 of shape (11,)" in error_line(
        lambda: add_decoded("int8", payload[:11], values)
    )
    assert "contiguous" in error_line(lambda: add_decoded("int8", payload, np.ones(16)[::2]))
    assert "got float16" in error_line(lambda: add_decoded("int8", payload, values.astype("f2")))
    frozen = np.frombuffer(bytes(12), np.uint8)
    assert "writable" in error_line(lambda: encode_with_feedback("int8", values, frozen))
    assert "Valid: " in error_line(lambda: payload_bytes("int4", 8))


@every_format
@every_dtype
@pytest.mark.slow
def test_encoder_packs_the_wire_payload(format, dtype):
    encoder, values = ENCODERS[format](), make_values(2500, dtype)
    values[:2] = -0.0, 0.0
    assert (encoder.wire_format, encoder.feedback) == (format, True)
    scratch, no_state = np.zeros(encoder.n_scratch(2500), np.int64), np.zeros((0, 1, 1), dtype)
    g, lanes = values[:, None].copy(), np.stack([values, 3 * values], axis=1)
    type(encoder).kernel(encoder.parameters(), lanes, 0, 0, 0, no_state, scratch)
    type(encoder).kernel(encoder.parameters(), g, 0, 0, 0, no_state, scratch)
    assert_array_equal(lanes.T, [g[:, 0], rounded(format, 3 * values)])
    payload = encoder.pack(g, scratch)
    assert payload == send(format, values)[0].tobytes()
    assert len(payload) == encoder.n_bytes(2500, g.itemsize)
    assert encoder.unpack(payload, 2500, g.dtype.name).tobytes() == g.tobytes()
