"""Warnings that a method may be unstable, which a comparison keeps only for what it reports."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from asgrad.errors import AsgradWarning

_collected: ContextVar[list[str] | None] = ContextVar("instabilities", default=None)


def warn_of_instability(text: str, stacklevel: int = 1) -> None:
    """Issue a warning, unless this thread is in a block of `collect_instabilities`."""
    texts = _collected.get()
    if texts is None:
        warnings.warn(text, AsgradWarning, stacklevel=stacklevel + 1)
    else:
        texts.append(text)


@contextmanager
def collect_instabilities() -> Iterator[list[str]]:
    """Yield a list that receives the block's warnings. `catch_warnings` is not thread-safe."""
    texts: list[str] = []
    token = _collected.set(texts)
    try:
        yield texts
    finally:
        _collected.reset(token)
