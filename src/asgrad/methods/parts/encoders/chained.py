# mypy: allow-untyped-defs
"""Composition of encoders: preprocessing, then compression, then message faults."""

from __future__ import annotations

from contextlib import suppress
from functools import cache, reduce
from types import FunctionType
from typing import Any

import numpy as np

from asgrad._base.specs import label
from asgrad.errors import AsgradError
from asgrad.methods.parts.encoders.base import (
    Encoder,
    Shapes,
    encode_nothing,
    feedback_mode,
    n_state_blocks,
)
from asgrad.methods.parts.encoders.error_feedback import encode_job

_N_FIRST_PARAMETERS, _N_SECOND_BLOCKS, _HEADER_SIZE = range(3)
# Adding −0.0 changes no bit. Adding 0.0, as a fault stage does when no gradient is late, turns −0
# into 0.
_ZEROS = -0.0, 0.0
_SPARSE, _DENSE = 2, 3


class Chained(Encoder):
    """Two encoders applied in sequence, such as clipping followed by Top-K.

    Each stage keeps separate state; the blocks of the second stage come first.

    Parameters
    ----------
    first : Encoder
        First stage, usually a preprocessor or a compressor.
    second : Encoder
        Second stage, which may be a chain itself. It loses or delays messages, and may start with a
        compressor if `first` only preprocesses.
    """

    def __init__(self, first: Encoder, second: Encoder):
        self.first, self.second = first, second
        self._second_packs = first.prepares and not chain_stages(second)[0].is_of_messages
        """Whether the compressor, which defines the payload, is in the second stage."""
        self.name = f"{label(first)}+{label(second)}"  # type: ignore[misc]

    def __eq__(self, other: object) -> bool:
        """Return True if `other` chains the same two encoders."""
        if not isinstance(other, Chained):
            return NotImplemented
        return (self.first, self.second) == (other.first, other.second)

    def __hash__(self) -> int:
        """Return a hash of the two chained encoders."""
        return hash((self.first, self.second))

    def __reduce__(self) -> tuple[Any, ...]:
        """Rebuild the chain in another process, because its class is created dynamically."""
        return chain_encoders, (self.first, self.second)

    def fitted(self, dim: int, shapes: Shapes = ()) -> Encoder:
        """Return the chain with both of its encoders configured for the model's size and shapes."""
        return chain_encoders(self.first.fitted(dim, shapes), self.second.fitted(dim, shapes))

    def for_workers(self, n_workers: int) -> Encoder:
        """Return the chain with both of its encoders configured for `n_workers` workers."""
        return chain_encoders(self.first.for_workers(n_workers), self.second.for_workers(n_workers))

    def parameters(self) -> np.ndarray:
        """Concatenate both encoders' kernel parameters, after a header with their sizes."""
        first, second = (stage.numbers(stage.parameters()) for stage in (self.first, self.second))
        return np.concatenate([[first.size, n_state_blocks(self.second)], first, second])

    def n_blocks(self) -> int:
        """Return the number of model-sized state vectors that both encoders keep per worker."""
        return n_state_blocks(self.first) + n_state_blocks(self.second)

    def n_scratch(self, dim: int) -> int:
        """Return the larger of the two encoders' scratch sizes, because they share one buffer."""
        return max(self.first.n_scratch(dim), self.second.n_scratch(dim))

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return the payload size in bytes, which the chain's compressing encoder determines."""
        return (self.second if self._second_packs else self.first).n_bytes(dim, itemsize)

    @property
    def sends_codes(self) -> bool:  # type: ignore[override]
        """Whether the chain's compressing encoder sends packed bytes, not a dense gradient."""
        return (self.second if self._second_packs else self.first).sends_codes

    def pack(self, g: np.ndarray, scratch: np.ndarray) -> bytes:
        """Serialize an encoded gradient as a format byte followed by the message.

        The message is the compressor's payload if that reproduces `g`. Otherwise, as when it is
        empty or includes a late gradient, it holds the nonzero values or the dense vector.
        """
        if self._second_packs:
            return self.second.pack(g, scratch)
        bits = g.tobytes()
        # The compressor may be unable to pack a vector that it did not produce.
        with suppress(Exception):
            payload = self.first.pack(g, scratch)
            decoded = self.first.unpack(payload, g.size, g.dtype.name)
            for kind, zero in enumerate(_ZEROS):
                if (decoded + g.dtype.type(zero)).tobytes() == bits:
                    return bytes([kind]) + payload
        indices = np.flatnonzero((g != 0) | np.signbit(g)).astype(np.uint32)
        if g.size < 2**32 and indices.size * (4 + g.itemsize) < len(bits):
            return bytes([_SPARSE]) + indices.tobytes() + g.reshape(-1)[indices].tobytes()
        return bytes([_DENSE]) + bits

    def unpack(self, code: bytes, dim: int, dtype: str) -> np.ndarray:
        """Decode a payload from `pack` into a gradient of shape (dim, 1)."""
        if self._second_packs:
            return self.second.unpack(code, dim, dtype)
        kind, rest, float_type = code[0], code[1:], np.dtype(dtype)
        if kind == _DENSE:
            return np.frombuffer(rest, float_type).reshape(dim, 1).copy()
        if kind != _SPARSE:
            decoded: np.ndarray = self.first.unpack(rest, dim, dtype) + float_type.type(
                _ZEROS[kind]
            )
            return decoded
        n, g = len(rest) // (4 + float_type.itemsize), np.zeros((dim, 1), float_type)
        g[np.frombuffer(rest[: 4 * n], np.uint32), 0] = np.frombuffer(rest[4 * n :], float_type)
        return g

    def missed(self, workers: np.ndarray, draws: np.ndarray, key: int) -> np.ndarray:
        """Return a mask of the messages that either of the two encoders loses or delays."""
        return self.first.missed(workers, draws, key) | self.second.missed(workers, draws, key)

    @property
    def local_drift(self) -> float:
        """The last encoder's factor c, for workers that compute at a local model x − γ c g."""
        return self.second.local_drift

    @property
    def total_gain(self) -> float:
        """The total distance that a gradient g moves the model through both encoders, per γ g."""
        return self.first.total_gain * self.second.total_gain


def chain_stages(encoder: Encoder | None) -> list[Encoder]:
    """Return the stages of an encoder in the order in which they are applied."""
    if isinstance(encoder, Chained):
        return chain_stages(encoder.first) + chain_stages(encoder.second)
    return [encoder] if encoder else []


def replace_stage(encoder: Encoder, old: Encoder, new: Encoder) -> Encoder:
    """Return `encoder` with `new` in the place of its stage `old`."""
    if isinstance(encoder, Chained):
        first = replace_stage(encoder.first, old, new)
        return chain_encoders(first, replace_stage(encoder.second, old, new))
    return new if encoder is old else encoder


def combine_encoders(left: Encoder, right: Encoder) -> Encoder | None:
    """Chain the encoders `left` and `right` in canonical order; return None if incompatible.

    A chain consists of preprocessors, at most one compressor, and message faults, in that order.
    Each type of preprocessor or fault may appear once, and each group is sorted by name.
    """
    stages = chain_stages(left) + chain_stages(right)
    stages.sort(key=lambda stage: (stage.is_of_messages, not stage.prepares, stage.name))
    kinds = {type(stage) if stage.is_of_messages or stage.prepares else Encoder for stage in stages}
    if len(kinds) < len(stages):
        return None
    return reduce(lambda rest, stage: chain_encoders(stage, rest), reversed(stages))


def chain_encoders(first: Encoder, second: Encoder) -> Chained:
    """Return an encoder that applies `first` and then `second`."""
    if first.twice or second.twice:
        raise AsgradError(
            f"{label(first)}+{label(second)}: twice=true cannot be combined with other "
            "encoders; remove twice."
        )
    kernels = type(first).kernel, type(second).kernel  # a notebook may have replaced them
    cls = _make_chained_class(
        type(first), feedback_mode(first), type(second), feedback_mode(second), kernels
    )
    return cls(first, second)


_first_kernel = _second_kernel = encode_nothing
_first_feedback = _second_feedback = 0


def _encode(parameters, g, worker, draw, key, memory, scratch):
    """Encode `g` with the first and then the second encoder, each with its own error feedback."""
    n_blocks, last = (
        int(parameters[_N_SECOND_BLOCKS]),
        _HEADER_SIZE + int(parameters[_N_FIRST_PARAMETERS]),
    )
    stage_parameters, state = parameters[_HEADER_SIZE:last], memory[n_blocks:]
    encode_job(
        _first_kernel, stage_parameters, _first_feedback, g, worker, draw, key, state, scratch
    )
    stage_parameters, state = parameters[last:], memory[:n_blocks]
    encode_job(
        _second_kernel, stage_parameters, _second_feedback, g, worker, draw, key, state, scratch
    )


@cache
def _make_chained_class(
    first: type[Encoder],
    first_feedback: int,
    second: type[Encoder],
    second_feedback: int,
    kernels: tuple[object, object],
) -> type[Chained]:
    """Return a subclass of `Chained` whose kernel calls the kernels of two encoder classes.

    The kernels replace the module-level placeholders in a copy of `_encode`, because Numba would
    not find the cached machine code of a closure. The cache is keyed by function name, so each
    combination gets a unique name.
    """
    replacements = {
        "_first_kernel": kernels[0],
        "_first_feedback": first_feedback,
        "_second_kernel": kernels[1],
        "_second_feedback": second_feedback,
    }
    kernel = FunctionType(_encode.__code__, {**globals(), **replacements})
    kernel.__qualname__ = f"{first.__name__}{first_feedback}_{second.__name__}{second_feedback}"
    # The class shares the unique name, because it may be a stage of another chain.
    return type(kernel.__qualname__, (Chained,), {"kernel": kernel})
