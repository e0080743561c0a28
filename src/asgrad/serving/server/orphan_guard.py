"""Ending the processes of a launcher that is killed, and so cannot end them itself."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress

# The pipe closes however the launcher dies. Its last line lists the processes that are left.
_PROGRAM = """
import os, sys
line = ""
for line in sys.stdin:
    pass
for pid in line.split():
    try:
        os.kill(int(pid), 9)
    except OSError:
        pass
"""


class OrphanGuard:
    """A small process that kills the watched ones if this process dies before `close`."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _PROGRAM],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
            creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
        )

    def watch(self, pids: Iterable[int]) -> None:
        """Replace the watched process IDs. As in `os.kill`, a negative one is a process group."""
        assert self._process.stdin
        with suppress(OSError):  # the guard itself was killed
            self._process.stdin.write(f"{' '.join(map(str, pids))}\n".encode())

    def close(self) -> None:
        """End the guard, and leave the watched processes alone."""
        assert self._process.stdin
        if not self._process.stdin.closed:
            self.watch([])
            with self._process:
                self._process.kill()
