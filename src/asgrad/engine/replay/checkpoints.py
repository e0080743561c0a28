"""The checkpoint of a running replay, from which a later process continues with the same bits.

Samples and masks are hashes, so the state is only arrays. They are stored as one NumPy archive,
without pickles, which is replaced atomically. A damaged archive is ignored.

A replay shows that it runs by an empty file NAME.running. Renaming that to NAME.wanted asks for a
checkpoint, also from another machine, and the replay renames it back once it has written one.
The file stays until the result is safe, so that SIGTERM cannot lose a replay that has just ended.
"""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from zipfile import ZipFile

import numpy as np

from asgrad._base.files import fsync, replace_path
from asgrad._base.signals import handle_signal
from asgrad.errors import warn

INTERVAL_SECONDS = 600.0
SUFFIX = ".npz"
_RUNNING, _WANTED = ".running", ".wanted"
_MAX_SHARE = 1 / 60  # of the time
_ASSUMED_SPEED = 1e9  # bytes per second, until a write has been timed
_POLL_SECONDS = 0.1
_MAX_WAIT = 600.0  # seconds for which SIGTERM is held back
_warned: set[tuple[Path, str]] = set()

Arrays = Iterable[tuple[str, np.ndarray]]
Stored = Callable[[str], np.ndarray]
"""Reads a saved array by its name."""


class Checkpointer:
    """Saves one replay, whose batches run in turn, in the file `path`."""

    def __init__(self, path: Path):
        self.path, self._interval, self._share = path, INTERVAL_SECONDS, _MAX_SHARE
        self._ended: dict[str, np.ndarray] = {}
        """The results of the earlier batches."""
        self._due = self._next_poll = math.inf
        self._is_marked = self._has_failed = False

    def restore(self, tag: str, n_bytes: int, load: Callable[[Stored], None]) -> None:
        """Begin the batch `tag` of about `n_bytes`; call `load` with its arrays if it was saved."""
        if self._due == math.inf:
            self._schedule(n_bytes / _ASSUMED_SPEED)
        try:
            with ZipFile(self.path) as archive:
                is_saved = any(name.startswith(tag) for name in archive.namelist())
                is_saved = is_saved and archive.testzip() is None
        except Exception:  # missing or damaged
            return
        if is_saved:
            with np.load(self.path) as stored:
                load(lambda name: stored[tag + name])

    def keep(self, tag: str, results: Arrays) -> None:
        """Add the `results` of a batch that has ended to all later checkpoints."""
        self._ended |= {tag + name: array for name, array in results}

    def is_due(self) -> bool:
        """Return True if the interval has passed, or if a checkpoint has been requested."""
        if (now := time.monotonic()) >= self._next_poll and not self._has_failed:
            self._next_poll = now + _POLL_SECONDS
            with suppress(OSError):  # this machine may not have the folder
                if not self._is_marked:
                    self._is_marked = True
                    self.path.with_suffix(_RUNNING).touch()
                if self.path.with_suffix(_WANTED).exists():
                    self._due = now
        return now >= self._due and not self._has_failed

    def save(self, tag: str, arrays: Arrays) -> None:
        """Write the `arrays` of the batch `tag` one at a time. A failure ends the checkpoints."""
        start, temporary = time.monotonic(), self.path.with_suffix(".writing")
        try:
            with ZipFile(temporary, "w") as archive:
                for prefix, items in ("", self._ended.items()), (tag, arrays):
                    for name, array in items:
                        with archive.open(f"{prefix}{name}.npy", "w", force_zip64=True) as file:
                            np.save(file, array, allow_pickle=False)
            fsync(temporary)
            replace_path(temporary, self.path)
        except Exception as error:  # a full disk, or an optimizer whose state cannot be saved
            self._has_failed = True
            self._remove(".writing", _RUNNING, _WANTED)
            reason = str(getattr(error, "strerror", None) or error).partition("\n")[0]
            self._warn_once(reason := reason.removeprefix("train: ").rstrip("."))
            with suppress(OSError):  # the warnings of other processes may not be shown
                self.path.with_suffix(".failed").write_text(reason, "utf-8")
        with suppress(OSError):
            replace_path(self.path.with_suffix(_WANTED), self.path.with_suffix(_RUNNING))
        self._schedule(time.monotonic() - start)

    def delete(self) -> None:
        """Remove the checkpoint, once the result is safe."""
        with suppress(OSError):
            self._warn_once(self.path.with_suffix(".failed").read_text("utf-8"))
        self._remove(SUFFIX, ".writing", ".failed", _RUNNING, _WANTED)
        self._is_marked = False

    def _warn_once(self, reason: str) -> None:
        if reason and (self.path.parent, reason) not in _warned:
            _warned.add((self.path.parent, reason))
            warn(f"compare: some runs get no checkpoints: {reason}.")

    def _remove(self, *suffixes: str) -> None:
        for suffix in suffixes:
            with suppress(OSError):
                self.path.with_suffix(suffix).unlink()

    def _schedule(self, write_seconds: float) -> None:
        self._due = time.monotonic() + max(self._interval, write_seconds / self._share)
        self._next_poll = time.monotonic() + _POLL_SECONDS


@contextmanager
def saving_on_sigterm(folder: Path | None) -> Iterator[None]:
    """Hold SIGTERM back until the replays below `folder` are saved. A second one acts at once."""
    previous = signal.getsignal(signal.SIGTERM)
    is_main = threading.current_thread() is threading.main_thread()
    if folder is None or not is_main or previous in (signal.SIG_IGN, None):
        yield
        return

    def remove_marks() -> None:  # of replays that were stopped, and would never answer
        for suffix in _RUNNING, _WANTED:
            with suppress(OSError):
                for path in list(folder.rglob(f"pieces/*{suffix}")):
                    path.unlink(missing_ok=True)

    def resend(wanted: list[Path]) -> None:
        deadline = time.monotonic() + _MAX_WAIT
        while any(map(Path.exists, wanted)) and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS / 10)
        os.kill(os.getpid(), signal.SIGTERM)

    def request(number: int, frame: object) -> None:
        signal.signal(number, previous)
        running = list(folder.rglob(f"pieces/*{_RUNNING}"))
        for path in running:
            with suppress(OSError):  # the replay has just ended
                replace_path(path, path.with_suffix(_WANTED))
        if wanted := [path.with_suffix(_WANTED) for path in running]:
            threading.Thread(target=resend, args=[wanted]).start()  # this one may compute a replay
        else:
            signal.raise_signal(number)

    remove_marks()
    try:
        with handle_signal(signal.SIGTERM, request):
            yield
    finally:
        remove_marks()
