"""The subprocesses in which `launch` runs the copies of a training script."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Callable

_MAX_RESTARTS = 3
_TERMINATE_SECONDS = 5.0


class ScriptCopies:
    """Starts the copies of a script. A thread per copy restarts it if a signal kills it.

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
        self._command, self._environments, self._log = command, environments, log
        self.exit_codes: dict[int, int] = {}
        self._lock, self._is_closed = threading.Lock(), False
        self._processes = [self._start(rank) for rank in range(len(environments))]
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
        for process in self._processes:
            try:
                process.wait(_TERMINATE_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def _supervise(self, rank: int) -> None:
        """Wait for a copy to end, restart it if it was killed, and record its last exit code."""
        for restarts_left in range(_MAX_RESTARTS, -1, -1):
            code = self._processes[rank].wait()
            with self._lock:
                if self._is_closed:
                    return
                if code >= 0 or not restarts_left or not self._restart(rank, -code):
                    self.exit_codes[rank] = code
                    return

    def _restart(self, rank: int, signal_number: int) -> bool:
        """Start a killed copy again, and return True if that succeeded."""
        try:
            self._log(f"copy {rank} was killed by signal {signal_number}; restarting it")
            self._processes[rank] = self._start(rank)
        except OSError:  # such as a lack of memory
            return False
        return True

    def _start(self, rank: int) -> subprocess.Popen[bytes]:
        """Start one copy of the script, in its own session so Ctrl-C reaches only the server."""
        return subprocess.Popen(
            self._command, env=self._environments[rank], stdin=subprocess.DEVNULL,
            start_new_session=True,
        )  # fmt: skip
