"""What happens to a gradient at its worker, before it is sent."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, ClassVar

import numpy as np
from numba import types

from asgrad._compat.members import has_deprecated_members
from asgrad.kernels import HasKernel, noinline, inlined, jitable
from asgrad.kernels.vectors import flattened, prefetch


def encoder_type(f: Any) -> Any:
    """Return the signature of an encoder's kernel for float type `f`; see `Encoder`."""
    job = (types.int64, types.int64, types.int64)
    spaces = (types.Array(f, 3, "C"), types.int64[::1])
    return types.void(types.float64[::1], types.Array(f, 2, "C"), *job, *spaces)


_AHEAD = 16  # coordinates whose memory is asked for before they are needed

Shapes = tuple[tuple[int, ...], ...]
"""Of the tensors that a gradient is made of, one after the other; none, where it is one vector."""


@has_deprecated_members
class Encoder(HasKernel, ABC):
    """A map C of one job's gradient at the worker that computed it: clipping, compression.

    kernel(parameters, g, worker, draw, key, memory, scratch) changes the gradient `g`, of shape
    (dim, n_lanes), in place. It knows neither the server's model nor the stepsize. Randomness
    follows from (key, worker, draw), on a stream other than the job's own, from which the rows are
    drawn (`streams.encoder_stream`); `memory` is that of the worker, of shape
    (n_blocks, dim, n_lanes), and `scratch` working space, int64 of shape (n_scratch(dim),). A lane
    must not depend on those beside it.

    What it remembers moves with every gradient that its worker has delivered, in their order,
    whether the server uses it or not, and with no other.
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    feedback: bool = False
    """Error feedback: a = g + e is encoded, and e = a − C(a) is remembered, from e = 0. It is done
    around the kernel, for any encoder that lets its user ask for it."""
    twice: bool = False
    """Whether the direction of a step is encoded again, by itself, before anything is done with it.
    Of the memories of workers nothing is used there."""
    lists_kept: ClassVar[bool] = False
    """Whether the kernel says in `scratch` which coordinates it has not set to zero: how many from
    scratch[0], −1 if it does not after all, and which from scratch[1] on. Feedback is faster then.
    """

    @property
    def local_drift(self) -> float:
        """c, where workers compute at models of their own, x_read − γ c g; 0: at what they read.

        g is the last gradient that the worker has computed, which the kernel leaves in the first
        block.
        """
        return 0.0

    @property
    def reach(self) -> float:
        """How far a gradient g has moved the model in the end, as a multiple of γ g."""
        return 1.0

    is_of_messages: ClassVar[bool] = False
    """Whether it says what becomes of messages, whatever they carry: a recipe may have several
    such encoders beside another."""
    prepares: ClassVar[bool] = False
    """Whether it changes a gradient before any code is made of it: a recipe may have several such
    encoders before another, in the order of their names."""
    sends_codes: ClassVar[bool] = False
    """Whether `pack` and `unpack` are there; otherwise all numbers of a gradient are sent."""

    @abstractmethod
    def parameters(self) -> np.ndarray:
        """Return what the kernel reads."""

    def fitted(self, dim: int, shapes: Shapes = ()) -> Encoder:
        """Return the encoder of gradients of `dim` numbers, in tensors of these shapes.

        Whoever runs a kernel asks for it first; what does not fit is refused here.
        """
        return self

    def among(self, n_workers: int) -> Encoder:
        """Return the encoder of a run with so many workers; what does not fit is refused."""
        return self

    def n_blocks(self) -> int:
        """Return how many model-sized blocks the kernel remembers of every worker."""
        return 0

    def n_scratch(self, dim: int) -> int:
        """Return how many integers the kernel needs as working space."""
        return 0

    def contraction(self, dim: int) -> float:
        """Return γ of E‖C(g) − g‖² <= γ ‖g‖², γ < 1, in this dimension; NaN: there is none.

        To within rounding: of a number below the least one with a full mantissa, all may be lost.
        """
        return float("nan")

    @property
    def is_deterministic(self) -> bool:
        """Whether that holds for each gradient, not only in the mean over chance."""
        return False

    def variance(self, dim: int) -> float:
        """Return ω of E C(g) = g, E‖C(g) − g‖² <= ω ‖g‖², in this dimension; NaN: it is biased.

        To within rounding, likewise.
        """
        return float("nan")

    def distortion(self, dim: int) -> float:
        """Return c of E‖C(g) − g‖² <= c ‖g‖², also if it is biased and c >= 1; NaN: unknown."""
        return float(np.fmin(self.contraction(dim), self.variance(dim)))

    def missed(self, workers: np.ndarray, draws: np.ndarray, key: int) -> np.ndarray:
        """Return which jobs' messages are lost or late, bool; they are given by worker and draw."""
        return np.zeros(workers.size, bool)

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return how long the code of a gradient is, of numbers of `itemsize` bytes."""
        return dim * itemsize

    def pack(self, g: np.ndarray, scratch: np.ndarray) -> bytes:
        """Return the code of `g`, of shape (dim, 1), as the kernel has left it and `scratch`."""
        raise NotImplementedError("sends_codes asks for a method pack(self, g, scratch)")

    def unpack(self, code: bytes, dim: int, dtype: str) -> np.ndarray:
        """Return the gradient of a code, of shape (dim, 1): `g`, bit for bit."""
        raise NotImplementedError("sends_codes asks for a method unpack(self, code, dim, dtype)")


def feedback_mode(encoder: Encoder | None) -> int:
    """Return what `encode_job` takes: 0 without error feedback, 2 where the kernel lists."""
    return 0 if encoder is None or not encoder.feedback else 1 + encoder.lists_kept


def n_state_blocks(encoder: Encoder | None) -> int:
    """Return how many model-sized blocks every worker remembers, error feedback included."""
    return encoder.n_blocks() + int(encoder.feedback) if encoder else 0


def get_local_drift(encoder: Encoder | None) -> float:
    """Return how far workers go on by themselves; 0: not at all."""
    return encoder.local_drift if encoder else 0.0


@noinline
def compute_local_model(view, x, stepsizes, share, g):
    """view = x − γ c g, lane by lane: the worker's own model."""
    for i in range(x.shape[0]):
        for lane in range(x.shape[1]):
            view[i, lane] = x[i, lane] - stepsizes[lane] * (x.dtype.type(share) * g[i, lane])


@inlined
def encode_nothing(parameters, g, worker, draw, key, memory, scratch):
    """Leave the gradient as it is: what stands for no encoder."""


@inlined
def _bring_back(g, error):
    """a = g + e, in the place of both."""
    flat_g, flat_error = flattened(g), flattened(error)
    for i in range(flat_g.size):
        total = flat_g[i] + flat_error[i]
        flat_g[i] = total
        flat_error[i] = total


@inlined
def _leave_behind(error, g):
    """e = a − C(a), where a stands in e's place."""
    flat_g, flat_error = flattened(g), flattened(error)
    for i in range(flat_g.size):
        flat_error[i] -= flat_g[i]


@inlined
def _leave_listed(error, g, listed):
    """Likewise, where all but the listed coordinates of C(a) are zero."""
    flat_g, flat_error, lanes = flattened(g), flattened(error), g.shape[1]
    for i in range(listed[0]):
        ahead = listed[min(1 + i + _AHEAD, listed[0])] * lanes
        prefetch(flat_error, ahead)
        prefetch(flat_g, ahead)
        start = listed[1 + i] * lanes
        for at in range(start, start + lanes):
            flat_error[at] -= flat_g[at]


@jitable
def encode_job(encode, parameters, feedback, g, worker, draw, key, memory, scratch):
    """Encode a gradient with what its worker remembers; error feedback has the last block."""
    if feedback == 0:
        encode(parameters, g, worker, draw, key, memory, scratch)
        return
    last = memory.shape[0] - 1
    _bring_back(g, memory[last])
    encode(parameters, g, worker, draw, key, memory[:last], scratch)
    if feedback == 2 and scratch[0] >= 0:
        _leave_listed(memory[last], g, scratch)
    else:
        _leave_behind(memory[last], g)
