"""The single passes of a worker and of the server, beside the same steps taken one by one."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_array_equal

from asgrad.kernels.checksum import compute_checksum
from asgrad.methods.parts.encoders.encoded_update import EncodedUpdate
from asgrad.methods.parts.encoders.wire_formats import (
    FORMATS,
    add_decoded,
    encode_with_feedback,
    payload_bytes,
)
from asgrad.serving.fused_exchange import add_difference, encode_change, load_difference

pytestmark = [
    pytest.mark.parametrize("format", FORMATS),
    pytest.mark.parametrize("dtype", ["float32", pytest.param("float64", marks=pytest.mark.slow)]),
]
DIM = 21_003
SPLITS = [0, 3, 3, 10, 1024, 1500, 4096, 4097, 13_000, 21_002]


@pytest.fixture(autouse=True)
def several_ranges(monkeypatch):
    monkeypatch.setattr("asgrad._base.parallel.LARGE", 1)


def make_arrays(n, dtype):
    return np.random.default_rng(0).normal(size=(n, DIM)).astype(dtype)


def encode(format, residual):
    """Return the payload and its decoded values."""
    payload = np.empty(payload_bytes(format, DIM), np.uint8)
    decoded = np.zeros_like(residual)
    encode_with_feedback(format, residual, payload)
    add_decoded(format, payload, decoded)
    return payload, decoded


@pytest.mark.parametrize(("max_threads", "n_sent"), [(0, DIM), (1, 0)])
def test_upload(format, dtype, max_threads, n_sent):
    x, y, sent, residual = make_arrays(4, dtype)
    expected = residual + x.dtype.type(0.3) * (x - y)
    parts = [part.copy() for part in np.split(y, SPLITS)]
    payload, checksum = encode_change(format, parts, x, sent[:n_sent], residual, 0.3, max_threads)
    assert_array_equal(payload, encode(format, expected)[0])
    assert_array_equal(residual, expected)
    assert_array_equal(sent[:n_sent], y[:n_sent])
    words = x.view(np.uint32).tolist()
    total = sum((2 * i + 1) * (word ^ word >> 16) for i, word in enumerate(words))
    assert checksum == compute_checksum(x) == 2**32 + total % 2**32


@pytest.mark.parametrize(("max_threads", "n_sent"), [(0, DIM), (1, 0)])
def test_download(format, dtype, max_threads, n_sent):
    x, y, sent, difference = make_arrays(4, dtype)
    payload, decoded = encode(format, difference)
    expected = x + decoded + decoded
    parts = [part.copy() for part in np.split(y, SPLITS)]
    add_difference(format, payload, x, max_threads)
    load_difference(format, payload, parts, x, sent[:n_sent], max_threads)
    assert_array_equal(x, expected)
    assert_array_equal(np.concatenate(parts), y + (x - sent) if n_sent else x)


def test_update_on_the_server(format, dtype, error_line):
    (values,) = make_arrays(1, dtype)
    values[:3000:7] = 0
    payload, decoded = encode(format, values)
    decoded = decoded[:, None]
    update = EncodedUpdate(format, payload, DIM, dtype)
    total = update.times(0.3).plus(update.times(0.1)).decode()
    update.times(0.7).add_to(total)
    assert total.tobytes() == (0.3 * decoded + 0.1 * decoded + 0.7 * decoded).tobytes()
    rows = np.array([0, 5, 1023, 1024, DIM - 1, 7])
    assert_array_equal(update[rows], decoded[rows])
    assert "uint8" in error_line(lambda: EncodedUpdate(format, payload[:-1], DIM, dtype))
