# mypy: allow-untyped-defs
"""Compression of the models that the server sends to its workers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from numba import types

from asgrad.kernels import inlined
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.encoders.wire_formats import (
    BLOCK,
    add_dequantized,
    block_offset,
    format_index,
    payload_bytes,
    quantize,
    quantize_block,
)


def download_type(f: Any) -> Any:
    """Return the signature of `publish_model` for the Numba float type `f`."""
    block = types.Array(f, 2, "C")
    return types.void(types.int64, block, block, block, types.uint8[::1])


@inlined
def publish_model(format, x, x_new, residual, payload):
    """Round a server step to what the compressed download can convey, with error feedback.

    The optimizer's result `x_new` becomes x + Q(e), where Q is the quantizer of `format` and
    e = `residual` + x_new − x. The arrays have one column per replayed model and must not overlap.
    `payload` receives Q(e) of column 0. Each block of values is finished while it is in the cache,
    so memory is traversed once.
    """
    for first in range(0, x.shape[0], BLOCK):
        end, message = first + BLOCK, payload[block_offset(format, first) :]
        old, new, error = x[first:end], x_new[first:end], residual[first:end]
        flat_old, flat_new, flat_error = flattened(old), flattened(new), flattened(error)
        _defer_step(flat_old, flat_new, flat_error)
        if x.shape[1] == 1:  # contiguous, so it is vectorized
            quantize(format, flat_error, message)
            add_dequantized(format, message, flat_new)
            continue
        for lane in range(x.shape[1] - 1, -1, -1):
            quantize(format, error[:, lane], message)
            add_dequantized(format, message, new[:, lane])


@inlined
def publish_block(format, x, x_new, residual, payload, ahead):
    """Apply `publish_model` to one block of flat arrays. See `quantize_block` for `ahead`."""
    _defer_step(x, x_new, residual)
    quantize_block(format, residual, payload, ahead)
    add_dequantized(format, payload, x_new)


@inlined
def _defer_step(x, x_new, residual):
    """Add the step from `x` to `x_new` to `residual`, and reset `x_new` to `x`."""
    for i in range(x.size):
        residual[i] += x_new[i] - x[i]
        x_new[i] = x[i]


@dataclass(frozen=True)
class Download:
    """Download compression sends workers the quantized difference between model versions.

    The server publishes a single sequence of models x̂. If the optimizer steps from x̂_k to x',
    then e ← e + x' − x̂_k, x̂_{k+1} = x̂_k + Q(e) and e ← e − Q(e). The residual e carries the
    quantization error into the next step, so that it does not accumulate. Workers read x̂, and x̂
    is the model that is evaluated and returned.

    A recipe can have this part in addition to any encoders, which compress the upload. It needs a
    parameter server, and no theorem in `asgrad.theory` covers it. A worker receives one payload
    for each step that it lacks, or else the uncompressed model if that is smaller. Its first model
    is uncompressed too, but a simulated link counts one payload for it.

    Examples
    --------
    Near 1000, bfloat16 has only multiples of 4. Steps of length 1001 are rounded, but the residual
    makes four of them add up to 4004.

    >>> import asgrad as ag
    >>> download = ag.encoders.Download("bf16")  # or "download:format=bf16"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.simulate(("sync", download), "fixed", n_workers=1, steps=4)
    >>> x = ag.replay(trace, problem, 1001.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1000.0, 1000.0, 1004.0, 1000.0]

    Parameters
    ----------
    format : "int8", "int2", "int2z" or "bf16"
        The quantizer Q, as in `Int8`, `Int2`, `Int2Z` and `BFloat16`.
    """

    format: str = "int8"

    name: ClassVar[str] = "download"
    reference: ClassVar[str] = "error feedback on model differences"

    def __post_init__(self) -> None:
        format_index(self.format)

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return the size of one step's payload in bytes.

        Parameters
        ----------
        dim : int
            Number of model parameters.
        itemsize : int
            Bytes per uncompressed parameter. No format depends on it.
        """
        return payload_bytes(self.format, dim)
