"""Training with the user's own PyTorch loops, which `join` a server that averages their updates."""

from __future__ import annotations

from typing import TYPE_CHECKING

from asgrad._utils.lazy import lazy_exports

if TYPE_CHECKING:
    from asgrad.serving._server.launcher import launch
    from asgrad.serving._server.results import ServedRun
    from asgrad.serving._server.serve import serve
    from asgrad.serving._weights import load_weights
    from asgrad.serving._worker.joining import join
    from asgrad.serving._worker.worker import Worker

# Imported lazily: a worker needs no server code, a server needs no PyTorch, and the mailbox actor
# needs neither.
_MODULES = {
    "ServedRun": "._server.results",
    "Worker": "._worker.worker",
    "join": "._worker.joining",
    "launch": "._server.launcher",
    "load_weights": "._weights",
    "serve": "._server.serve",
}

__all__ = ["ServedRun", "Worker", "join", "launch", "load_weights", "serve"]

__getattr__ = lazy_exports(__name__, _MODULES)


def __dir__() -> list[str]:
    """Include the names that are imported on first use."""
    return sorted({*globals(), *__all__})
