"""Helpers that call an encoder's kernel in the same way as workers and replays."""

from __future__ import annotations

import numpy as np

from asgrad.encoders import Encoder
from asgrad.kernels.random import encoder_stream, uniform
from asgrad.methods.parts.encoders.base import Shapes

WORKER, KEY = 2, 11


def encoded(encoder: Encoder, g: np.ndarray, draw: int = 7, shapes: Shapes = ()) -> np.ndarray:
    """Return the kernel's output for a gradient of shape (dim, n_lanes)."""
    return encode_and_pack(encoder, g, draw, shapes)[0]


def encode_and_pack(
    encoder: Encoder, g: np.ndarray, draw: int = 7, shapes: Shapes = ()
) -> tuple[np.ndarray, bytes, Encoder]:
    """Return the kernel's output, the payload of its last lane, and the fitted encoder."""
    out, fitted = np.ascontiguousarray(g).copy(), encoder.fitted(len(g), shapes)
    memory = np.zeros((fitted.n_blocks(), *g.shape), g.dtype)
    scratch = np.zeros(fitted.n_scratch(len(g)), np.int64)
    parameters = fitted.numbers(fitted.parameters())
    type(fitted).kernel(parameters, out, WORKER, draw, KEY, memory, scratch)
    assert out.dtype == g.dtype
    last = np.ascontiguousarray(out[:, -1:])
    return out, fitted.pack(last, scratch) if fitted.sends_codes else last.tobytes(), fitted


def rounding_noise(dim: int, draw: int = 7, worker: int = WORKER, key: int = KEY) -> np.ndarray:
    """Return the uniform random values that stochastic rounding uses for a job."""
    stream = encoder_stream(key, worker, draw)
    return np.array([uniform(stream, i) for i in range(dim)])
