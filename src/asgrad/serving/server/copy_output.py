"""Forwarding the output of a script's copy line by line, with a prefix that names the worker."""

from __future__ import annotations

import codecs
import os
import re
import threading
import time
from contextlib import suppress
from typing import IO, TextIO

from asgrad._base.encoding import SUBSTITUTE

_BAR_SECONDS = 5.0  # between two printed states of a progress bar
_DRAIN_SECONDS = 0.5
_MAX_LINE_BYTES = 1 << 20  # also the size of a read, which therefore empties the pipe
_CURSOR_UP = b"\x1b[A"
_NESTED_BAR_BREAK = re.compile(rb"(?:\x1b\[A)+\n+")  # tqdm returns to the line of an inner bar
_write_lock = threading.Lock()  # one for both streams, which often lead to the same file


class OutputRelay:
    """Copies a pipe to a stream in a thread, so that the lines of several pipes do not mix.

    Several progress bars cannot share a line. A line that is redrawn after a carriage return is
    therefore printed as an ordinary line every few seconds, and when it is complete.

    Parameters
    ----------
    pipe : binary file
        It is read to its end, even if `stream` fails, and then closed.
    stream : text file
        Receives the pipe's UTF-8 text in its own encoding. If that is UTF-8, no byte changes.
    prefix : str
        The start of each line.
    """

    def __init__(self, pipe: IO[bytes], stream: TextIO, prefix: str):
        self._stream = stream
        self._prefix = prefix.encode()
        self._lock = threading.Lock()
        self._is_closed = False
        self._unfinished = b""
        self._printed_bar: bytes | None = None
        """The state of the unfinished line that was printed last."""
        self._bar_due = 0.0
        self._timer: threading.Timer | None = None
        self._thread = threading.Thread(
            target=self._read, args=(pipe,), daemon=True, name="asgrad-output"
        )
        self._thread.start()

    def close(self) -> None:
        """Forward the remaining output of a process that has ended.

        This waits for a slow stream, but not for child processes that still hold the pipe.
        """
        for _ in range(2):  # for the write in progress, and then for the rest of the pipe
            self._thread.join(_DRAIN_SECONDS)
            with self._lock:
                pass
        self._finish()

    def _read(self, pipe: IO[bytes]) -> None:
        with pipe:
            while data := os.read(pipe.fileno(), _MAX_LINE_BYTES):
                with self._lock:
                    self._add(data)
        self._finish()

    def _finish(self) -> None:
        """Print a last line that has no newline, and discard all later output."""
        with self._lock:
            if self._unfinished:
                self._add(b"\r\n")
            if self._timer:
                self._timer.cancel()
            self._is_closed = True

    def _add(self, data: bytes) -> None:
        """Print the lines that `data` completes, and keep the rest."""
        *lines, rest = _NESTED_BAR_BREAK.sub(b"", self._unfinished + data).split(b"\n")
        if (start := rest.rstrip().rfind(b"\r")) > 0:
            rest = rest[start:]
        if len(rest) > _MAX_LINE_BYTES:
            lines, rest = [*lines, rest], b""
        if lines := [_get_last_state(line) for line in lines]:
            self._write(lines[1:] if lines[0] == self._printed_bar else lines)
            self._printed_bar = None
        self._unfinished = rest
        if b"\r" in rest and not self._timer:
            self._timer = threading.Timer(self._bar_due - time.monotonic(), self._print_bar)
            self._timer.daemon = True
            self._timer.start()

    def _print_bar(self) -> None:
        """Print the current state of a progress bar, if it has changed."""
        with self._lock:
            self._timer = None
            state = _get_last_state(self._unfinished)
            if b"\r" in self._unfinished and state and state != self._printed_bar:
                self._printed_bar = state
                self._bar_due = time.monotonic() + _BAR_SECONDS
                self._write([state])

    def _write(self, lines: list[bytes]) -> None:
        if self._is_closed or not lines:
            return
        data, stream = b"".join(self._prefix + line + b"\n" for line in lines), self._stream
        with _write_lock, suppress(OSError, ValueError):  # a closed stream must not stop the run
            if hasattr(stream, "buffer"):
                if codecs.lookup(stream.encoding).name != "utf-8":
                    data = data.decode(errors="replace").encode(stream.encoding, SUBSTITUTE)
                stream.buffer.write(data)
                stream.buffer.flush()
            else:
                stream.write(data.decode(errors="replace"))


def _get_last_state(line: bytes) -> bytes:
    """Return the last text that was drawn on a line, without moves into other workers' lines."""
    states = line.replace(_CURSOR_UP, b"").split(b"\r")
    return next((state for state in reversed(states) if state.strip()), states[0])
