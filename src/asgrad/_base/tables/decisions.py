"""The decisions of the table readers, in the form in which a run stores them.

A reader looks up stored decisions before it decides anything, so a later change of its rules leaves
stored runs as they are.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

type Decisions = dict[str, Any]
"""How one table was read, as a JSON object."""
type Readings = dict[str, Decisions]
"""The decisions on each table of a run, by the table's checksum."""

TIMES_READINGS = "times_readings"
"""Key of the readings of tables of times in a run's settings. They are applied, not compared."""
_STORED: ContextVar[Readings | None] = ContextVar("stored readings", default=None)
UNSTATED_ENCODING = "latin-1"
"""That of a file that is not in Unicode, if its run states none. Stored names are spelled so."""


def parse_readings(text: str) -> Readings:
    """Return the readings in a stored JSON string; none if it is empty or invalid."""
    with suppress(ValueError, RecursionError):
        readings = json.loads(text)
        if isinstance(readings, dict) and all(isinstance(d, dict) for d in readings.values()):
            return readings
    return {}


@contextmanager
def apply_readings(readings: Readings) -> Iterator[None]:
    """Read the data tables within the block as `readings` states, whatever code loads them."""
    token = _STORED.set(readings)
    try:
        yield
    finally:
        _STORED.reset(token)


def get_applied_readings() -> Readings | None:
    """Return the readings of the enclosing `apply_readings` block, if there is one."""
    return _STORED.get()


def compute_checksum(blocks: Iterable[bytes], options: object) -> str:
    """Return the key of a table with the content `blocks` that is read with `options`."""
    checksum = zlib.crc32(json.dumps(options).encode())
    for block in blocks:
        checksum = zlib.crc32(block, checksum)
    return f"{checksum:08x}"


def read_blocks(path: Path) -> Iterator[bytes]:
    """Yield the bytes of a file without carriage returns, which Git may add."""
    with open(path, "rb") as file:
        for block in iter(partial(file.read, 1 << 20), b""):
            yield block.replace(b"\r", b"")


@dataclass(frozen=True)
class Rebuild:
    """Repeats the call that read a table. It holds the source, so it is unpickled as None."""

    call: Callable[[], Any]

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return type(None), ()

    def __deepcopy__(self, memo: object) -> Rebuild:
        return self
