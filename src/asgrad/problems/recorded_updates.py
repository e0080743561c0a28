"""On-disk record of the updates that remote workers return, so that their run can be replayed.

An update is a delta: the model that a job read, minus the model that it returned. The folder holds
000000.safetensors, 000001.safetensors, ... Each file contains several deltas under keys
"worker.draw.model", where draw is the index of the gradient among the worker's gradients and model
is a checksum of the model that the job read: its CRC-32, or that of `kernels.checksum`. If two
deltas have the same worker and draw, as can happen after resuming, the later one is used. A delta
is stored either as an array or as the compressed payload in which it was sent.
"""

from __future__ import annotations

import queue
import shutil
import threading
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from asgrad._base.files import replace_path, require_safetensors, save_arrays
from asgrad._base.limits import check_file_fits, read_limited
from asgrad.errors import AsgradError, describe_error, sanitize_name, warn
from asgrad.kernels.checksum import SMALLEST_CHECKSUM, compute_checksum

_FILE_BYTES = 1 << 26  # approximate bytes per file
_FIRST_FILE = "000000.safetensors"
_WRITE_ERROR = "write-error.txt"  # replaces the deltas if writing them failed


class _DeltaLocation(NamedTuple):
    """The file and key of a stored update, and the checksum of the model that its job read."""

    path: Path
    name: str
    model: int


class _FlushRequest(NamedTuple):
    """A request to the writer thread to write all updates that were queued before it."""

    is_written: threading.Event
    is_last: bool


class DeltaReader:
    """Reader for the model updates (deltas) that the workers of a finished run returned.

    Parameters
    ----------
    folder : path
        The folder that a `DeltaWriter` wrote.
    decode : callable, optional
        Converts a stored compressed payload to the update.

    Raises
    ------
    AsgradError
        If the folder has no deltas or a file is damaged.
    """

    def __init__(
        self, folder: str | Path, decode: Callable[[np.ndarray], np.ndarray] | None = None
    ):
        require_safetensors()
        self.folder, self._decode = Path(folder), decode
        self._locations: dict[tuple[int, int], _DeltaLocation] = {}
        for path in _list_files(self.folder):
            for name in _open_file(path).keys():  # noqa: SIM118  # not a mapping
                try:
                    worker, draw, model = map(int, name.split("."))
                except ValueError as error:
                    raise AsgradError(f"{path} is damaged: {describe_error(error)}.") from error
                self._locations[worker, draw] = _DeltaLocation(path, name, model)
        if not self._locations:
            reason = explain_missing_deltas(self.folder, "most_bytes")
            raise AsgradError(
                f"{self.folder} contains no deltas: {reason}. The run's timings can still be used: "
                "--times from-run:FOLDER."
            )

    def read(self, worker: int, draw: int, x: np.ndarray) -> np.ndarray:
        """Return the update that `worker` computed from the model `x` as its gradient `draw`.

        Raises
        ------
        AsgradError
            If the run has no such job, or the job read a different model.
        """
        location = self._locations.get((worker, draw))
        if location is None:
            raise AsgradError(f"{self.folder} contains no delta for worker {worker}, draw {draw}.")
        checksum = compute_checksum if location.model >= SMALLEST_CHECKSUM else _compute_crc
        if location.model != checksum(x):
            raise AsgradError(
                f"{self.folder}: the delta of worker {worker}, draw {draw} was computed from "
                "a different model. Replay this run with its original recipe, stepsize, x0 "
                "and dtype; other settings need a new run on the workers."
            )
        delta: np.ndarray = _open_file(location.path).get_tensor(location.name)
        try:
            return self._decode(delta).reshape(-1) if self._decode else delta
        except ValueError as error:
            raise AsgradError(f"{location.path} is damaged: {describe_error(error)}.") from error


class DeltaWriter:
    """Writes the workers' model updates (deltas) to disk in a background thread during a run.

    Parameters
    ----------
    folder : path
        The output folder.
    most_bytes : float
        Size limit. If it is exceeded all deltas are deleted, since a partial record is useless.
    resumed : bool
        Whether the run continues from a checkpoint that needs the files in the folder. If False
        they are deleted.
    option : str
        The name under which the user sets the size limit, for the warning.
    """

    def __init__(
        self, folder: Path, most_bytes: float, resumed: bool = False, option: str = "most_bytes"
    ):
        require_safetensors()
        self.folder, self._bytes_left, self._option = folder, most_bytes, option
        self.is_complete = True
        """Whether every delta received so far has been stored."""
        if not resumed:
            shutil.rmtree(folder, ignore_errors=True)
        elif not (folder / _FIRST_FILE).exists():  # deleted after the checkpoint was written
            self.is_complete = False
            warn(f"{folder}: the earlier deltas were deleted, so the run cannot be replayed.")
        existing = _list_files(folder)
        self._bytes_left -= sum(path.stat().st_size for path in existing)
        self._n_files = int(existing[-1].stem) + 1 if existing else 0
        self._queue: queue.SimpleQueue[tuple[str, np.ndarray] | _FlushRequest] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, daemon=True, name="asgrad-deltas")
        self._thread.start()

    def add(self, worker: int, draw: int, x: np.ndarray, delta: np.ndarray) -> None:
        """Queue the update `delta` that a worker computed from `x`; `delta` becomes read-only."""
        if self.is_complete:
            self.add_payload(worker, draw, _compute_crc(x), delta.reshape(-1))
            delta.flags.writeable = False

    def add_payload(self, worker: int, draw: int, checksum: int, payload: np.ndarray) -> None:
        """Queue an encoded update; `checksum` is that of the model that the job read."""
        if self.is_complete:
            self._queue.put((f"{worker}.{draw}.{checksum}", payload))

    def flush(self, is_last: bool = False) -> None:
        """Block until all queued updates are on disk. With `is_last`, the thread then ends."""
        request = _FlushRequest(threading.Event(), is_last)
        self._queue.put(request)
        while self._thread.is_alive() and not request.is_written.wait(0.1):
            pass

    def close(self) -> None:
        """Write the remaining updates and stop the writer thread."""
        self.flush(is_last=True)
        self._thread.join()

    def _run(self) -> None:
        """Run the writer thread: write a file when enough updates are pending, or on a flush."""
        pending: dict[str, np.ndarray] = {}
        request = None
        while not (request and request.is_last):
            item = self._queue.get()
            request = item if isinstance(item, _FlushRequest) else None
            if not isinstance(item, _FlushRequest) and self.is_complete:
                pending[item[0]] = item[1]
                self._bytes_left -= item[1].nbytes
            if self._bytes_left < 0 and self.is_complete:
                self._discard_all(f"they exceeded {self._option}")
            n_bytes = sum(delta.nbytes for delta in pending.values())
            if pending and (request or n_bytes >= _FILE_BYTES):
                self._write(pending)
                pending = {}
            del item  # do not hold a model-sized array while waiting for the next
            if request:
                request.is_written.set()

    def _write(self, pending: dict[str, np.ndarray]) -> None:
        """Write the pending updates to a new file. If the disk is full, stop recording."""
        if not self.is_complete:
            return
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            path = self.folder / f"{self._n_files:06}.safetensors"
            save_arrays(path.with_suffix(".writing"), pending)
            replace_path(path.with_suffix(".writing"), path)  # atomic: no partial files
            self._n_files += 1
        except (OSError, AsgradError) as error:
            reason = describe_error(error.__cause__ or error).rstrip(".")
            self._discard_all(f"writing them failed ({reason})")
            with suppress(OSError):
                self.folder.mkdir(exist_ok=True)
                (self.folder / _WRITE_ERROR).write_text(reason, "utf-8")

    def _discard_all(self, reason: str) -> None:
        """Delete all recorded updates, stop recording, and warn with the `reason`."""
        self.is_complete = False
        with suppress(OSError):  # first, because a resumed run takes it as proof of the others
            (self.folder / _FIRST_FILE).unlink()
        shutil.rmtree(self.folder, ignore_errors=True)
        warn(
            f"{self.folder}: the deltas were deleted, because {reason}. The run continues, but "
            "cannot be replayed."
        )


def explain_missing_deltas(folder: Path, option: str) -> str:
    """Return why a run has no deltas in `folder`. `option` is the name of their size limit."""
    try:
        reason = read_limited(folder / _WRITE_ERROR).decode()
    except OSError, ValueError, AsgradError:  # a full disk may have no room even for the reason
        return f"they exceeded {option}, or could not be written"
    return f"writing them failed ({sanitize_name(reason, 300)})"


def _list_files(folder: Path) -> list[Path]:
    """Return the files of recorded updates in the order in which they were written."""
    return sorted(folder.glob("[0-9]*.safetensors"))


def _compute_crc(x: np.ndarray) -> int:
    """Return the CRC-32 of a model's bytes."""
    return zlib.crc32(np.ascontiguousarray(x).reshape(-1).view(np.uint8).data)


def _open_file(path: Path):  # type: ignore[no-untyped-def]
    """Open a safetensors file for lazy reading."""
    from safetensors import safe_open

    try:
        check_file_fits(path)
        return safe_open(path, framework="numpy")
    except AsgradError:
        raise
    except Exception as error:  # safetensors has its own exception types
        raise AsgradError(f"{path} is damaged: {describe_error(error)}") from error
