"""Encoders one after the other: a gradient is prepared, compressed, and its message may fail."""

from __future__ import annotations

from contextlib import suppress
from functools import cache, reduce
from types import FunctionType
from typing import Any

import numpy as np

from asgrad._utils.registry import label
from asgrad.encoders.base import (
    Encoder,
    Shapes,
    encode_job,
    encode_nothing,
    feedback_mode,
    n_state_blocks,
)
from asgrad.errors import AsgradError

_NUMBERS, _BLOCKS, _HEAD = range(3)
_ZEROS = -0.0, 0.0  # the first changes no bit; the second, nothing that was late, makes 0 of −0
_SOME, _ALL = 2, 3


class Chained(Encoder):
    """What `code` makes of a gradient is what `message` loses or delays, which may be chained, too.
    Where `code` only prepares the gradient, a code may be the first of what follows.

    Each remembers what it does by itself; what happens to messages has the first blocks.
    """

    def __init__(self, code: Encoder, message: Encoder):
        self.code, self.message = code, message
        self._passes_on = code.prepares and not chain_stages(message)[0].is_of_messages
        """Whether what follows says what is sent."""
        self.name = f"{label(code)}+{label(message)}"  # type: ignore[misc]

    def __eq__(self, other: object) -> bool:
        """Say whether both are the same."""
        if not isinstance(other, Chained):
            return NotImplemented
        return (self.code, self.message) == (other.code, other.message)

    def __hash__(self) -> int:
        """Return a hash that agrees with that."""
        return hash((self.code, self.message))

    def __reduce__(self) -> tuple[Any, ...]:
        """Have another process make it anew: its class is made for the two."""
        return chained, (self.code, self.message)

    def fitted(self, dim: int, shapes: Shapes = ()) -> Encoder:
        """Return the two, fitted."""
        return chained(self.code.fitted(dim, shapes), self.message.fitted(dim, shapes))

    def among(self, n_workers: int) -> Encoder:
        """Return the two in a run with so many workers."""
        return chained(self.code.among(n_workers), self.message.among(n_workers))

    def parameters(self) -> np.ndarray:
        """Return how many numbers and blocks belong to whom, and the numbers."""
        first, last = (each.numbers(each.parameters()) for each in (self.code, self.message))
        return np.concatenate([[first.size, n_state_blocks(self.message)], first, last])

    def n_blocks(self) -> int:
        """Return the blocks of both."""
        return n_state_blocks(self.code) + n_state_blocks(self.message)

    def n_scratch(self, dim: int) -> int:
        """Return what either needs."""
        return max(self.code.n_scratch(dim), self.message.n_scratch(dim))

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return how long the code is."""
        return (self.message if self._passes_on else self.code).n_bytes(dim, itemsize)

    @property
    def sends_codes(self) -> bool:  # type: ignore[override]
        """Return whether the code travels."""
        return (self.message if self._passes_on else self.code).sends_codes

    def pack(self, g: np.ndarray, scratch: np.ndarray) -> bytes:
        """Return a byte that says what follows: the code, of a message that is nothing else; of
        one that is empty, or has what was late, its numbers but the zeros, or all of them."""
        if self._passes_on:
            return self.message.pack(g, scratch)
        bits = g.tobytes()
        with suppress(Exception):  # a code need not be made of any numbers
            code = self.code.pack(g, scratch)
            again = self.code.unpack(code, g.size, g.dtype.name)
            for kind, zero in enumerate(_ZEROS):
                if (again + g.dtype.type(zero)).tobytes() == bits:
                    return bytes([kind]) + code
        places = np.flatnonzero((g != 0) | np.signbit(g)).astype(np.uint32)
        if g.size < 2**32 and places.size * (4 + g.itemsize) < len(bits):
            return bytes([_SOME]) + places.tobytes() + g.reshape(-1)[places].tobytes()
        return bytes([_ALL]) + bits

    def unpack(self, code: bytes, dim: int, dtype: str) -> np.ndarray:
        """Return the message."""
        if self._passes_on:
            return self.message.unpack(code, dim, dtype)
        kind, rest, numbers = code[0], code[1:], np.dtype(dtype)
        if kind == _ALL:
            return np.frombuffer(rest, numbers).reshape(dim, 1).copy()
        if kind != _SOME:
            found: np.ndarray = self.code.unpack(rest, dim, dtype) + numbers.type(_ZEROS[kind])
            return found
        n, g = len(rest) // (4 + numbers.itemsize), np.zeros((dim, 1), numbers)
        g[np.frombuffer(rest[: 4 * n], np.uint32), 0] = np.frombuffer(rest[4 * n :], numbers)
        return g

    def missed(self, workers: np.ndarray, draws: np.ndarray, key: int) -> np.ndarray:
        """Return which messages are lost or late, for whatever reason."""
        return self.code.missed(workers, draws, key) | self.message.missed(workers, draws, key)

    @property
    def local_drift(self) -> float:
        """Return how far workers go on, by the last code."""
        return self.message.local_drift

    @property
    def reach(self) -> float:
        """Return how far a gradient has moved the model in the end."""
        return self.code.reach * self.message.reach


def chain_stages(encoder: Encoder | None) -> list[Encoder]:
    """Return what is chained in an encoder, in the order in which a gradient meets it."""
    if isinstance(encoder, Chained):
        return chain_stages(encoder.code) + chain_stages(encoder.message)
    return [encoder] if encoder else []


def combine_encoders(one: Encoder, other: Encoder) -> Encoder | None:
    """Return what is made of two encoders that a recipe has side by side; None, if it cannot.

    There is one code; before it each thing that prepares, and behind it each that messages meet,
    once, in the order of their names.
    """
    links = chain_stages(one) + chain_stages(other)
    links.sort(key=lambda link: (link.is_of_messages, not link.prepares, link.name))
    kinds = {type(link) if link.is_of_messages or link.prepares else Encoder for link in links}
    if len(kinds) < len(links):
        return None
    return reduce(lambda last, before: chained(before, last), reversed(links))


def chained(code: Encoder, message: Encoder) -> Chained:
    """Return both as one encoder."""
    if code.twice or message.twice:
        raise AsgradError(
            f"{label(code)}+{label(message)}: what encodes directions again cannot stand beside "
            "other encoders; leave twice out."
        )
    kind = _class_of(type(code), feedback_mode(code), type(message), feedback_mode(message))
    return kind(code, message)


_code = _message = encode_nothing
_feedback = _again = 0


def _encode(parameters, g, worker, draw, key, memory, scratch):
    """Call the kernels of both, each with the error feedback that it asks for."""
    n_blocks, last = int(parameters[_BLOCKS]), _HEAD + int(parameters[_NUMBERS])
    numbers, own = parameters[_HEAD:last], memory[n_blocks:]
    encode_job(_code, numbers, _feedback, g, worker, draw, key, own, scratch)
    numbers, own = parameters[last:], memory[:n_blocks]
    encode_job(_message, numbers, _again, g, worker, draw, key, own, scratch)


@cache
def _class_of(
    code: type[Encoder], feedback: int, message: type[Encoder], again: int
) -> type[Chained]:
    """Return the class whose kernel calls those of two others.

    They take the places of the names above, in a copy of the function: Numba would not find again
    what it has kept of one in which they stood as variables of a function around it. It keeps
    machine code by the function's name.
    """
    places = {
        "_code": code.kernel, "_feedback": feedback, "_message": message.kernel, "_again": again,
    }  # fmt: skip
    kernel = FunctionType(_encode.__code__, {**globals(), **places})
    kernel.__qualname__ = f"{code.__name__}{feedback}_{message.__name__}{again}"
    return type(kernel.__qualname__, (Chained,), {"kernel": kernel})  # it may be chained again
