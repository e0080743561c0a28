# mypy: allow-untyped-defs
"""Base class of encoders, which transform a gradient on the worker."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any, ClassVar

import numpy as np
from numba import types

from asgrad._base.component import Component
from asgrad.kernels import HasKernel, inlined, noinline
from asgrad.kernels.blocks import tensor_form_of


def encoder_type(f: Any) -> Any:
    """Return the signature of an encoder's kernel for Numba float type `f`; see `Encoder`."""
    job = (types.int64, types.int64, types.int64)
    buffers = (types.Array(f, 3, "C"), types.int64[::1])
    return types.void(types.float64[::1], types.Array(f, 2, "C"), *job, *buffers)


Shapes = tuple[tuple[int, ...], ...]
"""Shapes of the tensors in a gradient, in order; empty if the gradient is a single vector."""


class Encoder(HasKernel, Component):
    """Base class of worker-side gradient transforms C(g), such as clipping and compression.

    kernel(parameters, g, worker, draw, key, memory, scratch) transforms a gradient in place:

    - parameters: float64 array returned by `parameters`.
    - g: the gradient, shape (dim, n_lanes). Lanes must not affect each other.
    - worker, draw, key: determine all randomness. Use `encoder_stream(key, worker, draw)`, which is
      independent of the stream that samples the job's minibatch.
    - memory: the worker's encoder state, shape (n_blocks, dim, n_lanes).
    - scratch: int64 scratch buffer, shape (n_scratch(dim),).

    The kernel has no access to the server's model or the stepsize. The server always steps with the
    result that the kernel leaves in `g`, which equals the decoded payload.

    The state is updated by exactly those gradients that the worker delivers, in order of delivery,
    whether or not the server uses them. A replay rejects a trace that uses a worker's gradients in
    a different order.

    Examples
    --------
    This encoder removes the values whose magnitude is below 2.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> class Threshold(ag.encoders.Encoder):
    ...     def parameters(self):
    ...         return [2.0]
    ...
    ...     @staticmethod
    ...     def kernel(parameters, g, worker, draw, key, memory, scratch):
    ...         for i in range(g.shape[0]):
    ...             for lane in range(g.shape[1]):
    ...                 if abs(g[i, lane]) < parameters[0]:
    ...                     g[i, lane] = 0.0
    >>> g = np.array([1.0, -4.0, 3.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=3, n_workers=1)
    >>> trace = ag.simulate(("sync", Threshold()), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    [0.0, 4.0, -3.0]
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    feedback: bool = False
    """Whether to use error feedback: encode a = g + e and keep the residual e = a − C(a).

    The residual starts at 0. The engine implements this around the kernel, so any encoder can offer
    it as a parameter.
    """
    twice: bool = False
    """Whether each step's direction is encoded again on the server before any other processing.

    This second pass does not use the workers' encoder state.
    """
    lists_kept: ClassVar[bool] = False
    """Whether the kernel lists the coordinates that it keeps, which speeds up error feedback.

    scratch[0] is their number, or −1 if there is no list. The indices start at scratch[1].
    """

    @property
    def local_drift(self) -> float:
        """The factor c if workers compute at local models x_read − γ c g; 0 if at x_read.

        g is the worker's previous gradient, which the kernel stores in the first state block.
        """
        return 0.0

    @property
    def total_gain(self) -> float:
        """The total distance that a gradient g moves the model over all steps, in units of γ g."""
        return 1.0

    is_of_messages: ClassVar[bool] = False
    """Whether the encoder models the loss or delay of messages, regardless of their content.

    A recipe may combine several such encoders with one compressor.
    """
    prepares: ClassVar[bool] = False
    """Whether the encoder preprocesses the gradient before compression.

    A recipe may have several such encoders; they run first, in alphabetical order.
    """
    sends_codes: ClassVar[bool] = False
    """Whether `pack` and `unpack` are implemented; if not, the dense gradient is sent.

    Both methods are tested before a training run starts.
    """

    @abstractmethod
    def parameters(self) -> np.ndarray:
        """Return the encoder's settings as the float64 array that its compiled kernel receives."""

    def fitted(self, dim: int, shapes: Shapes = ()) -> Encoder:
        """Return this encoder configured for a model, or raise if it does not fit.

        It is called before the kernel runs.

        Parameters
        ----------
        dim : int
            Number of model parameters.
        shapes : tuple of tuples of int
            Shapes of the model's tensors, if known. Quantizers encode each tensor separately.
        """
        return self

    def for_workers(self, n_workers: int) -> Encoder:
        """Return this encoder configured for `n_workers` workers, or raise if it does not fit."""
        return self

    def n_blocks(self) -> int:
        """Return the number of model-sized state vectors that the kernel keeps per worker."""
        return 0

    def n_scratch(self, dim: int) -> int:
        """Return the int64 length of the kernel's scratch buffer for model dimension `dim`."""
        return 0

    def contraction(self, dim: int) -> float:
        """Return the compression error bound γ < 1 with E‖C(g) − g‖² <= γ ‖g‖², or NaN if none.

        C is the encoder and g has `dim` values. The bound holds up to rounding; subnormal values
        may be lost entirely.
        """
        return float("nan")

    @property
    def is_deterministic(self) -> bool:
        """Whether the bounds on the compression error hold always, not only in expectation."""
        return False

    def variance(self, dim: int) -> float:
        """Return the variance bound ω with E‖C(g) − g‖² <= ω ‖g‖², or NaN if the encoder is biased.

        C is the encoder and g has `dim` values. The bound holds up to rounding, as for
        `contraction`.
        """
        return float("nan")

    def distortion(self, dim: int) -> float:
        """Return a bound c with E‖C(g) − g‖² <= c ‖g‖² on the compression error, or NaN if unknown.

        C is the encoder and g has `dim` values. Unlike `contraction` and `variance`, the bound also
        covers biased encoders with c >= 1.
        """
        return float(np.fmin(self.contraction(dim), self.variance(dim)))

    def missed(self, workers: np.ndarray, draws: np.ndarray, key: int) -> np.ndarray:
        """Return a boolean mask of the jobs whose messages are lost or late.

        Parameters
        ----------
        workers, draws : ndarray of int, shape (n_jobs,)
            Worker and draw index of each job.
        key : int
            Key of the run's gradient stream.
        """
        return np.zeros(workers.size, bool)

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return the payload size in bytes for `dim` values of `itemsize` bytes each."""
        return dim * itemsize

    def pack(self, g: np.ndarray, scratch: np.ndarray) -> bytes:
        """Serialize an encoded gradient into the bytes that the worker sends.

        `g`, of shape (dim, 1), and `scratch` are as the encoder's kernel left them.
        """
        raise NotImplementedError(
            "an encoder with sends_codes=True must implement pack(self, g, scratch)"
        )

    def unpack(self, code: bytes, dim: int, dtype: str) -> np.ndarray:
        """Restore the exact gradient from the bytes `code` of `pack`, as (`dim`, 1) of `dtype`."""
        raise NotImplementedError(
            "an encoder with sends_codes=True must implement unpack(self, code, dim, dtype)"
        )


def feedback_mode(encoder: Encoder | None) -> int:
    """Return the error feedback mode for `encode_job`: 0 (off), 1 (dense) or 2 (sparse)."""
    return 0 if encoder is None or not encoder.feedback else 1 + encoder.lists_kept


def n_state_blocks(encoder: Encoder | None) -> int:
    """Return how many model-sized vectors an encoder stores per worker, including its residual."""
    return encoder.n_blocks() + int(encoder.feedback) if encoder else 0


def get_local_drift(encoder: Encoder | None) -> float:
    """Return the factor c if the encoder makes workers compute at x − γ c g, and otherwise 0."""
    return encoder.local_drift if encoder else 0.0


@noinline
def _compute_local_array(view, x, stepsizes, drift, g):
    for i in range(x.shape[0]):
        for lane in range(x.shape[1]):
            view[i, lane] = x[i, lane] - stepsizes[lane] * (x.dtype.type(drift) * g[i, lane])


@tensor_form_of(_compute_local_array)
def compute_local_model(view: Any, x: Any, stepsizes: np.ndarray, drift: float, g: Any) -> None:
    """Write the worker's local model x − γ c g to `view`, with c = `drift` and γ per column."""
    view.copy_(x).sub_(g, alpha=stepsizes.item(0) * drift)


@inlined
def encode_nothing(parameters, g, worker, draw, key, memory, scratch):
    """Leave the gradient unchanged; the kernel used when a recipe has no encoder."""
