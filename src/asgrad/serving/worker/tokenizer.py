"""The files of a trainer's tokenizer. Without them, Transformers loads an empty one from a run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from asgrad.errors import warn_on_error
from asgrad.serving.messages import TOKENIZER_FILES

_TOKENIZER: ContextVar[Any] = ContextVar("tokenizer", default=None)


@contextmanager
def offer_tokenizer(processor: object) -> Iterator[None]:
    """Let a call of `join` in this block export a tokenizer, or that of a processor."""
    token = _TOKENIZER.set(getattr(processor, "tokenizer", processor))
    try:
        yield
    finally:
        _TOKENIZER.reset(token)


def export_tokenizer() -> dict[str, str]:
    """Return the text of the offered tokenizer's files by name; empty unless it is a fast one."""
    tokenizer = _TOKENIZER.get()
    files = {}
    if hasattr(tokenizer, "backend_tokenizer"):  # others have vocabularies in their own formats
        with warn_on_error("the run folder gets no tokenizer"), TemporaryDirectory() as folder:
            tokenizer.save_pretrained(folder)
            paths = [Path(folder, name) for name in TOKENIZER_FILES]
            files = {path.name: path.read_text("utf-8") for path in paths if path.exists()}
    return files
