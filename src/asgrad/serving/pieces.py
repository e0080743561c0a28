"""Splitting a worker's large message into pieces, and joining them on the server.

Ray Client cannot send a call above 2 GiB, and heartbeats wait behind a long call. Each piece is a
call of its own, and counts as a heartbeat. Pieces are pickled, like everything that Ray transports.
"""

from __future__ import annotations

import pickle
import secrets
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

PIECE_BYTES = 8 * 2**20
"""At the default `worker_timeout` of 20 s, this needs a link of 3.4 Mbit/s."""


class Piece(NamedTuple):
    """A range of bytes of a message. The pieces of one message must arrive in order."""

    message_id: str
    sizes: tuple[int, ...]
    """The bytes in each part of the message: first its pickle, then each large array."""
    part: int
    offset: int
    payload: np.ndarray


def split_message(message: object) -> Iterator[object]:
    """Yield the pieces of `message`, which share its arrays' memory, or itself if it is small."""
    arrays: list[memoryview] = []

    def is_inline(buffer: pickle.PickleBuffer) -> bool:
        if buffer.raw().nbytes < PIECE_BYTES // 8:
            return True
        arrays.append(buffer.raw())
        return False

    header = pickle.dumps(message, protocol=5, buffer_callback=is_inline)
    parts = [np.frombuffer(part, np.uint8) for part in (memoryview(header), *arrays)]
    sizes = tuple(part.size for part in parts)
    if sum(sizes) <= PIECE_BYTES:
        yield message
        return
    message_id = secrets.token_hex(8)
    for index, part in enumerate(parts):
        for offset in range(0, part.size, PIECE_BYTES):
            yield Piece(message_id, sizes, index, offset, part[offset : offset + PIECE_BYTES])


class PartialMessages:
    """The messages of one connection whose pieces are still arriving."""

    def __init__(self) -> None:
        self._parts: dict[str, list[np.ndarray]] = {}

    def add(self, piece: Piece) -> object | None:
        """Store a piece, and return its message if that is now complete.

        A message whose beginning is missing, because its sender was removed, is never returned.
        """
        if piece.part == 0 and piece.offset == 0:
            self._parts[piece.message_id] = [np.empty(size, np.uint8) for size in piece.sizes]
        parts = self._parts.get(piece.message_id)
        if parts is None:
            return None
        end = piece.offset + piece.payload.size
        parts[piece.part][piece.offset : end] = piece.payload
        if piece.part < len(parts) - 1 or end < piece.sizes[-1]:
            return None
        del self._parts[piece.message_id]
        message: object = pickle.loads(parts[0].data, buffers=parts[1:])
        return message
