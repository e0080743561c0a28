"""The subprocesses in which `launch` runs the copies of a training script."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from asgrad.serving.running_marker import MARKER_VARIABLE
from asgrad.serving.server.copy_output import OutputRelay
from asgrad.serving.server.orphan_guard import OrphanGuard

_MAX_RESTARTS = 3
_TERMINATE_SECONDS = 5.0
_HAS_SIGNALS = sys.platform != "win32"
_FIRST_CRASH_CODE = 0xC0000000  # Windows reports a crash as an exit code from here on


class ScriptCopies:
    """Starts the copies of a script. A thread per copy restarts it if it is killed.

    Their output goes to `sys.stdout` and `sys.stderr`, each line with the prefix "[worker RANK]".

    Parameters
    ----------
    command : list of str
        The command line of every copy.
    environments : list of dict
        The environment variables of each copy.
    log : callable
        Receives a line of text for each restart.

    Attributes
    ----------
    exit_codes : dict of int to int
        The exit code of each copy that has ended and will not be restarted, by rank.
    """

    def __init__(
        self, command: list[str], environments: list[dict[str, str]], log: Callable[[str], None]
    ):
        self._command = command
        self._environments = environments
        self._log = log
        self.exit_codes: dict[int, int] = {}
        self._lock = threading.Lock()
        self._is_closed = False
        self._streams = sys.stdout, sys.stderr
        self._relays: dict[int, list[OutputRelay]] = {}
        self._markers = [
            Path(tempfile.gettempdir(), f"asgrad-{secrets.token_hex(8)}") for _ in environments
        ]
        self._processes = [self._start(rank) for rank in range(len(environments))]
        self._guard = OrphanGuard()
        self._update_guard()
        for rank in range(len(environments)):
            threading.Thread(
                target=self._supervise, args=(rank,), daemon=True, name="asgrad-copy"
            ).start()

    @property
    def n_running(self) -> int:
        """Number of copies that are running or being restarted."""
        return len(self._processes) - len(self.exit_codes)

    def close(self) -> None:
        """Terminate the processes that are still running, and kill those that do not exit."""
        with self._lock:
            self._is_closed = True
        for process in self._processes:
            process.terminate()
        deadline = time.monotonic() + _TERMINATE_SECONDS
        try:
            for process in self._processes:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(deadline - time.monotonic())
        finally:  # also after a second Ctrl-C
            for process in self._processes:
                process.kill()
            self._guard.close()
        for rank in range(len(self._processes)):
            self._wait(rank)
            self._markers[rank].unlink(missing_ok=True)

    def _update_guard(self) -> None:
        """Have the running copies, and where possible their children, die with this process."""
        sign = 1 if os.name == "nt" else -1
        self._guard.watch(sign * p.pid for p in self._processes if p.returncode is None)

    def _wait(self, rank: int) -> int:
        """Wait for a copy to end and for its output, and return its exit code."""
        code = self._processes[rank].wait()
        for relay in self._relays[rank]:
            relay.close()
        return code

    def _supervise(self, rank: int) -> None:
        """Wait for a copy to end, restart it if it was killed, and record its last exit code."""
        for restarts_left in range(_MAX_RESTARTS, -1, -1):
            code = self._wait(rank)
            with self._lock:
                if self._is_closed:
                    return
                cause = self._describe_kill(rank, code)
                is_restarted = cause and restarts_left and self._restart(rank, cause)
                self._update_guard()
                if not is_restarted:
                    self.exit_codes[rank] = code
                    return

    def _describe_kill(self, rank: int, code: int) -> str:
        """Say how a copy that has ended with `code` was killed; "" if it exited by itself."""
        if _HAS_SIGNALS:
            return f"by signal {-code}" if code < 0 else ""
        is_killed = code >= _FIRST_CRASH_CODE or (code != 0 and self._markers[rank].exists())
        return f"with exit code {code}" if is_killed else ""

    def _restart(self, rank: int, cause: str) -> bool:
        """Start a killed copy again, and return True if that succeeded."""
        try:
            self._log(f"worker {rank} was killed {cause}; restarting it")
            self._processes[rank] = self._start(rank)
        except OSError:  # such as a lack of memory
            return False
        return True

    def _start(self, rank: int) -> subprocess.Popen[bytes]:
        """Start one copy of the script, in its own group so Ctrl-C reaches only the server."""
        # Otherwise Python on Windows writes to a pipe in a code page that lacks most symbols.
        environment = self._environments[rank] | {"PYTHONIOENCODING": "utf-8:backslashreplace"}
        if not _HAS_SIGNALS:
            self._markers[rank].unlink(missing_ok=True)
            environment[MARKER_VARIABLE] = str(self._markers[rank])
        process = subprocess.Popen(
            self._command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment,
            start_new_session=True,
            creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
        )
        assert process.stdout
        assert process.stderr
        self._relays[rank] = [
            OutputRelay(pipe, stream, f"[worker {rank}] ")
            for pipe, stream in zip((process.stdout, process.stderr), self._streams, strict=True)
        ]
        return process
