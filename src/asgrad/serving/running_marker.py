"""The file by which `launch` on Windows tells a killed copy of a script from a failed one."""

from __future__ import annotations

import atexit
import os
from contextlib import suppress
from pathlib import Path

MARKER_VARIABLE = "ASGRAD_RUNNING_FILE"


def mark_running() -> None:
    """In a copy that `launch` started on Windows, keep a file until Python exits by itself.

    There a killed process has an ordinary exit code, often the 1 of an uncaught exception.
    """
    if path := os.environ.pop(MARKER_VARIABLE, None):
        with suppress(OSError):
            Path(path).touch()
            atexit.register(Path(path).unlink, missing_ok=True)
