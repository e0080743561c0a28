"""Messages that fail, whatever they carry: which ones."""

from __future__ import annotations

from typing import ClassVar

import numpy as np
from numba import types

from asgrad.encoders.base import Encoder
from asgrad.kernels import compiled, inlined
from asgrad.kernels.random import encoder_stream, uniform

_OWN = -1
"""A number of an encoder's stream that no code takes, for codes must not depend on what fails."""


@inlined
def message_fails(parameters, worker, draw, key):
    """Say whether a job's message does.

    By (p, 0) each by itself with probability p; by (f, n) f of n workers in every round, a row of
    neighbours, where a round is one draw of each.
    """
    n_workers = np.int64(parameters[1])
    if n_workers == 0:
        return uniform(encoder_stream(key, worker, draw), _OWN) < parameters[0]
    first = np.int64(n_workers * uniform(encoder_stream(key, n_workers, draw), 0))
    return (worker - first) % n_workers < parameters[0]


@compiled(
    types.void(
        types.float64[::1], types.int64[::1], types.int64[::1], types.int64, types.boolean[::1]
    )
)
def _find(parameters, workers, draws, key, found):
    """Note which jobs' messages fail."""
    for i in range(found.size):
        found[i] = message_fails(parameters, workers[i], draws[i], key)


class LossyChannel(Encoder):
    """What becomes of messages; its parameters are those of `message_fails`."""

    is_of_messages: ClassVar[bool] = True

    def missed(self, workers: np.ndarray, draws: np.ndarray, key: int) -> np.ndarray:
        """Return which jobs' messages are lost or late."""
        found = np.zeros(workers.size, bool)
        _find(self.parameters(), workers.astype(np.int64), draws, key, found)
        return found
