"""Startup times: import, ``--help``, and `compare` with a cold and a warm compilation cache."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator


def _time_command(command: list[str], **environment: str) -> tuple[float, float]:
    """Run a command and return its wall-clock and CPU seconds. Raise an error if it fails."""
    start, before = time.perf_counter(), os.times()
    subprocess.run(command, check=True, capture_output=True, env={**os.environ, **environment})
    seconds, after = time.perf_counter() - start, os.times()
    used = after.children_user + after.children_system
    return seconds, used - before.children_user - before.children_system


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row per command. An empty Numba cache stands for a fresh installation."""
    asgrad = [sys.executable, "-m", "asgrad"]
    with tempfile.TemporaryDirectory() as folder:
        cache = {"NUMBA_CACHE_DIR": folder}
        for job, command, environment in (
            ("import asgrad (goal 1 s)", [sys.executable, "-c", "import asgrad"], {}),
            (
                "import compare and problems (goal 1 s)",
                [sys.executable, "-c", "import asgrad; asgrad.compare; asgrad.problems"],
                {},
            ),
            ("asgrad --help (goal 0.5 s)", [*asgrad, "--help"], {}),
            (
                "first compare, compilation included (goal 30 s)",
                [*asgrad, "compare", "--out", f"{folder}/first"],
                cache,
            ),
            (
                "second compare (goal 15 s)",
                [*asgrad, "compare", "--out", f"{folder}/second"],
                cache,
            ),
        ):
            seconds, cpu_seconds = _time_command(command, **environment)
            result = f"{seconds:.2f} s ({cpu_seconds:.2f} s CPU)"
            yield {"job": job, "asgrad": result, "plain": "", "ratio": None, "goal": None}
