"""Helpers that run the command line in the test process, with imports and kernels loaded."""

from __future__ import annotations

import io
import json
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from asgrad.cli import main

SMALL = ["--workers", "3", "--until-time", "60", "--seeds", "1", "--stepsizes", "0.05,0.2"]


def asgrad(
    *arguments: str,
    cwd: Path | None = None,
    env: dict[str, str] | None = None,
    ctrl_c_once: Callable[[], bool] | None = None,
    compile_notice: bool = False,
) -> subprocess.CompletedProcess:
    """Run a command, and send SIGINT as soon as `ctrl_c_once` returns True.

    The compilation notice depends on the kernel cache, so it is disabled unless requested.
    """
    stdout, stderr = io.StringIO(), io.StringIO()
    handler = signal.getsignal(signal.SIGINT)
    finished = threading.Event()

    def interrupt() -> None:
        while not finished.wait(0.01):
            if ctrl_c_once():
                os.kill(os.getpid(), signal.SIGINT)
                return

    if ctrl_c_once:
        threading.Thread(target=interrupt, daemon=True).start()
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(stdout), redirect_stderr(stderr):
        patch.setattr(sys, "argv", ["asgrad", *map(str, arguments)])
        patch.setattr("asgrad._base.progress._FIRST_DELAY", float("inf"))
        patch.setattr(logging.getLogger("asgrad.kernels"), "disabled", not compile_notice)
        for name, value in (env or {}).items():
            patch.setenv(name, value)
        if cwd:
            patch.chdir(cwd)
        with pytest.raises(SystemExit) as exit_info:
            main()
    finished.set()
    signal.signal(signal.SIGINT, handler)
    code = exit_info.value.code
    return subprocess.CompletedProcess(arguments, code, stdout.getvalue(), stderr.getvalue())


def get_error(*arguments: str, **options) -> str:
    """Run a command that must fail with exit code 2, and return its one-line error."""
    result = asgrad(*arguments, **options)
    assert result.returncode == 2, result.stderr
    lines = result.stderr.strip().splitlines()
    assert len(lines) == 1, result.stderr
    assert lines[0].startswith("asgrad: ")
    return lines[0]


def get_json(*arguments: str, **options) -> dict:
    """Run a command with --json, and return its output parsed as strict JSON."""
    result = asgrad(*arguments, "--json", **options)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout, parse_constant=lambda name: pytest.fail(f"{name} in JSON"))
