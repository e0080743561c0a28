"""Compression of the workers' updates and of the model downloads."""

from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
from asgrad.encoders.payload_encoder import PayloadEncoder, decode_payload
from asgrad.serving._server.downloads import Downloads


@pytest.mark.parametrize("spec", ["int8", "bf16", "top-k:share=0.5,feedback=true"])
def test_error_feedback_loses_nothing_over_time(spec):
    encoder = ag.recipes.parse_recipe("test", f"pure+{spec}").fitted(50, (), 1).encoder
    sender, delta = PayloadEncoder(encoder, 50, "float32", 0, 0), np.linspace(-1, 2, 50, dtype="f")
    payloads = [sender.encode(lambda out: np.add(out, delta, out), draw) for draw in range(200)]
    mean = np.mean([decode_payload(encoder, p, 50, "float32") for p in payloads], axis=0)
    np.testing.assert_allclose(mean[:, 0], delta, atol=0.01 if "top" in spec else 1e-4)
    assert sender.encode(lambda out: out.fill(np.nan), 200) is None
    assert not decode_payload(encoder, sender.encode(lambda out: None, 201), 50, "float32").any()


def test_workers_far_behind_get_the_whole_model():
    downloads, x = Downloads(SimpleNamespace(share=np.copy)), np.zeros(10, "float32")
    for step in range(1, 7):
        downloads.record_step(np.full(12, step, np.uint8), step, x.nbytes)
    model, differences, n_bytes = downloads.select(3, 6, x)
    assert (model, [payload[0] for payload in differences], n_bytes) == (None, [4, 5, 6], 36)
    assert downloads.select(6, 6, x) == (None, [], 0)
    assert downloads.select(2, 6, x)[1:] == downloads.select(-1, 6, x)[1:] == ([], 40)
