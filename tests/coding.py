"""What encoders do to a gradient, called as workers and replays call them."""

from __future__ import annotations

import numpy as np

from asgrad.encoders import Encoder
from asgrad.encoders.base import Shapes
from asgrad.kernels.random import encoder_stream, uniform

WORKER, KEY = 2, 11


def encoded(encoder: Encoder, g: np.ndarray, draw: int = 7, shapes: Shapes = ()) -> np.ndarray:
    """What the kernel makes of a gradient of shape (dim, n_lanes)."""
    return sent(encoder, g, draw, shapes)[0]


def sent(
    encoder: Encoder, g: np.ndarray, draw: int = 7, shapes: Shapes = ()
) -> tuple[np.ndarray, bytes, Encoder]:
    """Likewise, with the code of the last lane, and the encoder that reads it."""
    out, fitted = np.ascontiguousarray(g).copy(), encoder.fitted(len(g), shapes)
    memory = np.zeros((fitted.n_blocks(), *g.shape), g.dtype)
    scratch = np.zeros(fitted.n_scratch(len(g)), np.int64)
    parameters = fitted.numbers(fitted.parameters())
    type(fitted).kernel(parameters, out, WORKER, draw, KEY, memory, scratch)
    assert out.dtype == g.dtype
    last = np.ascontiguousarray(out[:, -1:])
    return out, fitted.pack(last, scratch) if fitted.sends_codes else last.tobytes(), fitted


def chances(dim: int, draw: int = 7, worker: int = WORKER, key: int = KEY) -> np.ndarray:
    """The random numbers, uniform on (0, 1), by which a job's gradient is rounded."""
    stream = encoder_stream(key, worker, draw)
    return np.array([uniform(stream, i) for i in range(dim)])
