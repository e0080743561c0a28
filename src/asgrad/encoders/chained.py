# mypy: allow-untyped-defs
"""Composition of encoders: preprocessing, then compression, then message faults."""

from __future__ import annotations

from contextlib import suppress
from functools import cache, reduce
from types import FunctionType
from typing import Any

import numpy as np

from asgrad._utils.registry import label
from asgrad.encoders.base import Encoder, Shapes, encode_nothing, feedback_mode, n_state_blocks
from asgrad.encoders.error_feedback import encode_job
from asgrad.errors import AsgradError

_N_FIRST_PARAMETERS, _N_SECOND_BLOCKS, _HEADER_SIZE = range(3)
# Adding −0.0 changes no bit. Adding 0.0, as a fault stage does when no gradient is late, turns −0
# into 0.
_ZEROS = -0.0, 0.0
_SPARSE, _DENSE = 2, 3


class Chained(Encoder):
    """Two encoders applied in sequence.

    Each stage keeps separate state; the blocks of the second stage come first.

    Parameters
    ----------
    code : Encoder
        First stage, usually a preprocessor or a compressor.
    message : Encoder
        Second stage, which may be a chain itself. It loses or delays messages, and may start with a
        compressor if `code` only preprocesses.
    """

    def __init__(self, code: Encoder, message: Encoder):
        self.code, self.message = code, message
        self._second_packs = code.prepares and not chain_stages(message)[0].is_of_messages
        """Whether the second stage defines the payload."""
        self.name = f"{label(code)}+{label(message)}"  # type: ignore[misc]

    def __eq__(self, other: object) -> bool:
        """Return True if both stages are equal."""
        if not isinstance(other, Chained):
            return NotImplemented
        return (self.code, self.message) == (other.code, other.message)

    def __hash__(self) -> int:
        """Return a hash of both stages."""
        return hash((self.code, self.message))

    def __reduce__(self) -> tuple[Any, ...]:
        """Rebuild the chain in another process, because its class is created dynamically."""
        return chained, (self.code, self.message)

    def fitted(self, dim: int, shapes: Shapes = ()) -> Encoder:
        """Return the chain with both stages configured for the model."""
        return chained(self.code.fitted(dim, shapes), self.message.fitted(dim, shapes))

    def among(self, n_workers: int) -> Encoder:
        """Return the chain with both stages configured for `n_workers` workers."""
        return chained(self.code.among(n_workers), self.message.among(n_workers))

    def parameters(self) -> np.ndarray:
        """Return a header with the sizes needed for splitting, then both stages' parameters."""
        first, second = (stage.numbers(stage.parameters()) for stage in (self.code, self.message))
        return np.concatenate([[first.size, n_state_blocks(self.message)], first, second])

    def n_blocks(self) -> int:
        """Return the total number of state blocks of both stages."""
        return n_state_blocks(self.code) + n_state_blocks(self.message)

    def n_scratch(self, dim: int) -> int:
        """Return the larger scratch size of the two stages."""
        return max(self.code.n_scratch(dim), self.message.n_scratch(dim))

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return the payload size of the compressing stage, in bytes."""
        return (self.message if self._second_packs else self.code).n_bytes(dim, itemsize)

    @property
    def sends_codes(self) -> bool:  # type: ignore[override]
        """Whether the compressing stage sends a packed payload."""
        return (self.message if self._second_packs else self.code).sends_codes

    def pack(self, g: np.ndarray, scratch: np.ndarray) -> bytes:
        """Return a format byte followed by the message.

        The message is the compressor's payload if that reproduces `g`. Otherwise, as when it is
        empty or includes a late gradient, it holds the nonzero values or the dense vector.
        """
        if self._second_packs:
            return self.message.pack(g, scratch)
        bits = g.tobytes()
        # the compressor may be unable to pack a vector that it did not produce
        with suppress(Exception):
            payload = self.code.pack(g, scratch)
            decoded = self.code.unpack(payload, g.size, g.dtype.name)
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
            return self.message.unpack(code, dim, dtype)
        kind, rest, float_type = code[0], code[1:], np.dtype(dtype)
        if kind == _DENSE:
            return np.frombuffer(rest, float_type).reshape(dim, 1).copy()
        if kind != _SPARSE:
            decoded: np.ndarray = self.code.unpack(rest, dim, dtype) + float_type.type(_ZEROS[kind])
            return decoded
        n, g = len(rest) // (4 + float_type.itemsize), np.zeros((dim, 1), float_type)
        g[np.frombuffer(rest[: 4 * n], np.uint32), 0] = np.frombuffer(rest[4 * n :], float_type)
        return g

    def missed(self, workers: np.ndarray, draws: np.ndarray, key: int) -> np.ndarray:
        """Return a mask of the messages that either stage loses or delays."""
        return self.code.missed(workers, draws, key) | self.message.missed(workers, draws, key)

    @property
    def local_drift(self) -> float:
        """The `local_drift` of the last stage."""
        return self.message.local_drift

    @property
    def reach(self) -> float:
        """The product of both stages' `reach`."""
        return self.code.reach * self.message.reach


def chain_stages(encoder: Encoder | None) -> list[Encoder]:
    """Return the stages of an encoder in the order in which they are applied."""
    if isinstance(encoder, Chained):
        return chain_stages(encoder.code) + chain_stages(encoder.message)
    return [encoder] if encoder else []


def combine_encoders(one: Encoder, other: Encoder) -> Encoder | None:
    """Return the chain of the encoders `one` and `other`, or None if they are incompatible.

    A chain consists of preprocessors, at most one compressor, and message faults, in that order.
    Each type of preprocessor or fault may appear once, and each group is sorted by name.
    """
    stages = chain_stages(one) + chain_stages(other)
    stages.sort(key=lambda link: (link.is_of_messages, not link.prepares, link.name))
    kinds = {type(link) if link.is_of_messages or link.prepares else Encoder for link in stages}
    if len(kinds) < len(stages):
        return None
    return reduce(lambda last, before: chained(before, last), reversed(stages))


def chained(code: Encoder, message: Encoder) -> Chained:
    """Return an encoder that applies `code` and then `message`."""
    if code.twice or message.twice:
        raise AsgradError(
            f"{label(code)}+{label(message)}: twice=true cannot be combined with other "
            "encoders; remove twice."
        )
    kind = _make_chained_class(
        type(code), feedback_mode(code), type(message), feedback_mode(message)
    )
    return kind(code, message)


_first_kernel = _second_kernel = encode_nothing
_first_feedback = _second_feedback = 0


def _encode(parameters, g, worker, draw, key, memory, scratch):
    """Run both stages' kernels, each with its error feedback mode."""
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
    code: type[Encoder], feedback: int, message: type[Encoder], second_feedback: int
) -> type[Chained]:
    """Return a subclass of `Chained` whose kernel calls the kernels of two encoder classes.

    The kernels replace the module-level placeholders in a copy of `_encode`, because Numba would
    not find the cached machine code of a closure. The cache is keyed by function name, so each
    combination gets a unique name.
    """
    replacements = {
        "_first_kernel": code.kernel,
        "_first_feedback": feedback,
        "_second_kernel": message.kernel,
        "_second_feedback": second_feedback,
    }
    kernel = FunctionType(_encode.__code__, {**globals(), **replacements})
    kernel.__qualname__ = f"{code.__name__}{feedback}_{message.__name__}{second_feedback}"
    # The class shares the unique name, because it may be a stage of another chain.
    return type(kernel.__qualname__, (Chained,), {"kernel": kernel})
