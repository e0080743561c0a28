# mypy: allow-untyped-defs
"""Base class of encoders that lose or delay messages, and the choice of those messages."""

from __future__ import annotations

from typing import ClassVar

import numpy as np
from numba import types

from asgrad.kernels import compiled, inlined
from asgrad.kernels.random import encoder_stream, uniform
from asgrad.methods.parts.encoders.base import Encoder

_FAULT_INDEX = -1
"""Index in the encoder stream that no compressor uses, so faults are independent of them."""


@inlined
def message_fails(parameters, worker, draw, key):
    """Return True if the message of job (`worker`, `draw`) fails in the stream `key`.

    With parameters (p, 0), each message fails independently with probability p. With (f, n), f
    cyclically consecutive workers out of n fail in each round, which is one draw of every worker.
    """
    n_workers = np.int64(parameters[1])
    if n_workers == 0:
        return uniform(encoder_stream(key, worker, draw), _FAULT_INDEX) < parameters[0]
    first = np.int64(n_workers * uniform(encoder_stream(key, n_workers, draw), 0))
    return (worker - first) % n_workers < parameters[0]


@compiled(
    types.void(
        types.float64[::1], types.int64[::1], types.int64[::1], types.int64, types.boolean[::1]
    )
)
def _mark_failures(parameters, workers, draws, key, failed):
    """Set failed[i] to whether the message of job i fails."""
    for i in range(failed.size):
        failed[i] = message_fails(parameters, workers[i], draws[i], key)


class LossyChannel(Encoder):
    """Base class of encoders that lose or delay messages; `message_fails` reads the parameters."""

    is_of_messages: ClassVar[bool] = True

    def missed(self, workers: np.ndarray, draws: np.ndarray, key: int) -> np.ndarray:
        """Return a boolean mask of the jobs whose messages are lost or late."""
        failed = np.zeros(workers.size, bool)
        _mark_failures(self.parameters(), workers.astype(np.int64), draws, key, failed)
        return failed
