"""Writing and loading the checkpoints of a training run.

    FOLDER/step-000000001234/  state.safetensors (arrays), checkpoint.json (metadata)
    FOLDER/journal/            segments of the event log, shared between checkpoints

A checkpoint lists the log segments that it needs, with their checksums. On resume, the method is
run again on the logged events, without any arithmetic, and must reproduce its decisions. Methods
therefore need no serialization code.
"""

from __future__ import annotations

import hashlib
import json
import queue
import re
import shutil
import threading
import time
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._utils.files import (
    FolderKind,
    checksum,
    locked,
    new_folder,
    read_arrays,
    recover_replacements,
    remove_stale_temporaries,
    require_safetensors,
    uninterrupted,
    write_arrays,
    write_error,
    write_text,
)
from asgrad._utils.limits import read_limited
from asgrad.errors import (
    AsgradError,
    AsgradWarning,
    check_integer,
    check_path,
    check_positive,
    short_repr,
    warn,
)
from asgrad.problems.fingerprint import difference
from asgrad.trace.formats import CHECKPOINT_FORMAT, VersionError
from asgrad.training.evaluation import evaluations_to_arrays
from asgrad.training.event_log import DECISION_DTYPE, EVENT_DTYPE, EventLog, LogChunk
from asgrad.training.snapshot import Snapshot

_STATE, _METADATA, _PREFIX = "state.safetensors", "checkpoint.json", "step-"
_KIND = "asgrad checkpoint"
_LOG_FOLDER = "journal"
_MIN_SEGMENT_EVENTS = 1 << 14  # a shorter last segment is rewritten together with the new events


_CHECKPOINT = FolderKind(
    "checkpoint", lambda path: path.name.startswith(_PREFIX), (_STATE, _METADATA)
)


class CheckpointWarning(AsgradWarning):
    """Warning that a checkpoint could not be written or is damaged."""


@dataclass(frozen=True)
class Checkpoints:
    """Location and frequency of the checkpoints from which a training run can be resumed.

    The initial and the final state are always saved.

    Parameters
    ----------
    folder : str or Path
        Directory for the checkpoints.
    seconds : float > 0, default 10.0
        Wall-clock seconds between checkpoints.
    steps : int >= 1, optional
        Also save after this many steps, if that comes first.
    keep : int >= 1, default 2
        Number of most recent checkpoints to keep.
    """

    folder: str | Path
    seconds: float = 10.0
    steps: int | None = None
    keep: int = 2

    def __post_init__(self) -> None:
        check_path("Checkpoints", "folder", self.folder)
        object.__setattr__(self, "folder", Path(self.folder).expanduser())
        check_positive("Checkpoints", "seconds", self.seconds)
        check_integer("Checkpoints", "keep", self.keep, minimum=1)
        if self.steps is not None:
            check_integer("Checkpoints", "steps", self.steps, minimum=1)

    @property
    def begun(self) -> bool:
        """Whether the folder contains a checkpoint.

        Pass `resume=checkpoints.begun` to write a script that starts a run or resumes it.

        Raises
        ------
        AsgradError
            If another run is writing to the folder.
        """
        if not Path(self.folder).exists():
            return False
        with lock_folder(self.folder):
            return bool(list_checkpoints(self.folder))

    @property
    def model(self) -> np.ndarray:
        """The newest saved model, of shape (dim,), for use as `x0` of a new run.

        Raises
        ------
        AsgradError
            If there is no readable checkpoint, or another run is writing to the folder.
        """
        if self.begun:
            for path in reversed(list_checkpoints(self.folder)):
                try:
                    return load_checkpoint(path)[0]["models"][-1].reshape(-1)
                except VersionError:
                    raise
                except AsgradError:
                    continue  # damaged
        raise AsgradError(f"Checkpoints: no readable checkpoint in {self.folder}.")


class _SegmentStore:
    """The event log on disk, stored as consecutive write-once segment files.

    Parameters
    ----------
    folder : Path
        The checkpoint folder.
    known : list of list
        Name, number of events, number of decisions and checksum of each existing segment.
    """

    def __init__(self, folder: Path, known: list[list[Any]]):
        self._folder, self.known = folder / _LOG_FOLDER, known

    def write(self, chunks: Sequence[LogChunk]) -> list[list[Any]]:
        """Write the events that are not yet on disk, and return all segments."""
        try:
            return self._write_new(chunks)
        except OSError as error:
            raise write_error(str(self._folder), error) from error

    def _write_new(self, chunks: Sequence[LogChunk]) -> list[list[Any]]:
        """Implement `write`, leaving OSError to the caller."""
        self._folder.mkdir(parents=True, exist_ok=True)
        existing = {path.name for path in self._folder.iterdir()}
        if not all(segment[0] in existing for segment in self.known):
            self.known = []  # a segment was deleted externally: rewrite the entire log
        n_events = sum(chunk.n_events for chunk in chunks)
        first = sum(segment[1] for segment in self.known)
        if first == n_events:
            return list(self.known)
        retained = list(self.known)
        if retained and retained[-1][1] < _MIN_SEGMENT_EVENTS:
            retained.pop()
        skipped = [sum(segment[i] for segment in retained) for i in (1, 2)]
        name = f"{skipped[0]:012d}-{n_events:012d}.safetensors"
        columns = [_concatenate_tail(chunks, i, skipped[i]) for i in (0, 1)]
        temporary = self._folder / f"{name}.writing"
        arrays = dict(zip(("events", "said"), (c.view(np.uint8) for c in columns), strict=True))
        try:
            checksum = write_arrays(temporary, arrays)
            temporary.replace(self._folder / name)
        finally:  # on a full disk, leftovers of failed attempts would use up any freed space
            temporary.unlink(missing_ok=True)
        self.known = [*retained, [name, columns[0].size, columns[1].size, checksum]]
        return list(self.known)

    def prune(self, needed: set[str]) -> None:
        """Delete the segments whose names are not in `needed`."""
        for path in self._folder.iterdir():
            if path.name not in needed:
                path.unlink(missing_ok=True)


def _concatenate_tail(chunks: Sequence[LogChunk], column: int, skipped: int) -> np.ndarray:
    """Concatenate the events (column 0) or decisions (column 1), omitting the first `skipped`."""
    arrays = []
    for chunk in chunks:
        size = chunk.n_decisions if column else chunk.n_events
        if skipped < size:
            arrays.append(chunk.arrays()[column][skipped:])
        skipped = max(skipped - size, 0)
    return np.concatenate(arrays) if arrays else np.zeros(0, (EVENT_DTYPE, DECISION_DTYPE)[column])


def _read_segments(folder: Path, segments: list[list[Any]], events: np.dtype) -> list[LogChunk]:
    """Read and verify a checkpoint's event log files, whose records have dtype `events`."""
    loaded = (
        read_arrays(folder / _LOG_FOLDER / name, expected) for name, _, _, expected in segments
    )
    return EventLog().spill_excess(
        LogChunk.from_arrays(arrays["events"].view(events), arrays["said"].view(DECISION_DTYPE))
        for arrays in loaded
    )


@contextmanager
def lock_folder(folder: str | Path) -> Iterator[None]:
    """Lock a checkpoint folder for the duration of the context.

    Raises
    ------
    AsgradError
        If another run holds the lock.
    """
    with locked(Path(folder) / _LOG_FOLDER, wait=False) as held:
        if held is False:
            raise AsgradError(
                f"train: another run is writing to {folder}. Wait for it to finish or choose "
                "another folder."
            )
        yield


class CheckpointWriter:
    """Writes checkpoints in a background thread. A failed write warns but does not stop the run.

    Parameters
    ----------
    options : Checkpoints
        Location and frequency of the checkpoints.
    settings : dict
        Settings that a resumed run must match.
    step : int
        Step at which the run starts or resumes.
    digests : dict of str to str
        SHA-256 of the model in each earlier checkpoint, by step. New ones are added in place.
    segments : list of LogSegment
        Event log files of the checkpoint from which the run resumes.

    Raises
    ------
    AsgradError
        If another run is writing to the folder.
    """

    def __init__(
        self,
        options: Checkpoints,
        settings: dict[str, Any],
        step: int,
        digests: dict[str, str],
        segments: list[list[Any]],
    ):
        require_safetensors()
        self._options, self._settings = options, settings
        self.folder = Path(options.folder)
        self._step, self._time, self._digests = step, time.monotonic(), digests
        self._segments = _SegmentStore(self.folder, segments)
        self._waiting: queue.Queue[Any] = queue.Queue()
        self.failures: list[str] = []
        self._folder_lock = ExitStack()
        self._lock_folder()
        remove_stale_temporaries(self.folder)
        self._thread = threading.Thread(target=self._work, daemon=True, name="asgrad-checkpoints")
        self._thread.start()

    def _lock_folder(self) -> None:
        """Lock the folder, because two runs would delete each other's log segments."""
        event_log = self.folder / _LOG_FOLDER
        with suppress(OSError):  # `save` will warn that the folder is not writable
            event_log.mkdir(parents=True, exist_ok=True)
        self._folder_lock.enter_context(lock_folder(self.folder))

    def release(self) -> None:
        """Unlock the checkpoint folder, so that another run may write to it."""
        self._folder_lock.close()

    def due(self, step: int) -> bool:
        """Return True if a checkpoint is due at `step` and the previous one has been written."""
        time_is_up = time.monotonic() - self._time >= self._options.seconds
        steps_are_up = self._options.steps is not None and step - self._step >= self._options.steps
        return (time_is_up or steps_are_up) and self._waiting.unfinished_tasks == 0

    def save(
        self,
        step: int,
        state: Snapshot,
        event_log: Sequence[LogChunk],
        metadata: dict[str, Any],
    ) -> None:
        """Queue a checkpoint for the background thread.

        `state` holds the arrays. `metadata` holds JSON values, the evaluations and the metrics.
        """
        self._step, self._time = step, time.monotonic()
        self._waiting.put((step, state, event_log, metadata))

    def close(self) -> None:
        """Wait for the queued checkpoints, then unlock the folder."""
        with uninterrupted():
            self._waiting.put(None)
            self._thread.join()
        self.release()

    def _work(self) -> None:
        """Write queued checkpoints until `close` is called."""
        is_warned = False
        while (item := self._waiting.get()) is not None:
            try:
                self._write(*item)
                is_warned = False
            except Exception as error:  # no write error may stop the run
                self.failures.append(f"checkpoint at step {item[0]}: {error}")
                text = f"{self.failures[-1]} Training continues, and saving will be retried."
                if not is_warned:  # warn once per series of failures
                    warn(text, CheckpointWarning)
                is_warned = True
            finally:
                item[1].release()
                self._waiting.task_done()

    def _write(
        self, step: int, state: Snapshot, event_log: Sequence[LogChunk], metadata: dict[str, Any]
    ) -> None:
        """Write one checkpoint, and delete the oldest ones beyond the number to keep."""
        path = self.folder / f"{_PREFIX}{step:012d}"
        with ExitStack() as stack:
            with state.borrow() as arrays:  # the run may wait for this block, so it flushes little
                arrays |= evaluations_to_arrays(
                    metadata.pop("evaluations"), metadata.pop("metrics", {})
                )
                segments = self._segments.write(event_log)
                self._digests[str(step)] = digest(arrays["models"][-1])
                folder = stack.enter_context(new_folder(path, _CHECKPOINT, overwrite=True))
                state_checksum = write_arrays(folder / _STATE, arrays)
                arrays.clear()
            head = {
                "kind": _KIND,
                "version": CHECKPOINT_FORMAT.version,
                "step": step,
                "state_checksum": state_checksum,
                "journal": segments,
                "settings": self._settings,
                "facts": {**metadata, "digests": self._digests},
            }
            head["head_checksum"] = checksum(head)
            write_text(folder / _METADATA, json.dumps(head))  # indenting takes twice as long
        existing = list_checkpoints(self.folder)
        for old in existing[: -self._options.keep]:
            shutil.rmtree(old, ignore_errors=True)
        needed = {name for name, *_ in segments}
        for path in existing[-self._options.keep :]:
            with suppress(AsgradError):  # a damaged checkpoint needs no segments
                needed |= {name for name, *_ in load_metadata(path)["journal"]}
        self._segments.prune(needed)


def digest(model: np.ndarray) -> str:
    """Return the SHA-256 digest of the model's bytes, in hexadecimal."""
    return hashlib.sha256(np.ascontiguousarray(model).data).hexdigest()


def list_checkpoints(folder: str | Path) -> list[Path]:
    """Return the checkpoint directories in `folder`, oldest first."""
    recover_replacements(Path(folder), _CHECKPOINT)
    return sorted(Path(folder).glob(f"{_PREFIX}*"))


def load_newest(
    folder: str | Path, settings: dict[str, Any] | None = None, events: np.dtype = EVENT_DTYPE
) -> tuple[dict[str, np.ndarray], list[LogChunk], dict[str, Any]]:
    """Load the newest intact checkpoint. Damaged ones are renamed, with a warning.

    Parameters
    ----------
    folder : str or Path
        The checkpoint folder.
    settings : dict, optional
        Settings that the checkpoint must match.
    events : numpy.dtype
        Record type of the event log.

    Returns
    -------
    tuple
        The state arrays, the chunks of the event log and the metadata.

    Raises
    ------
    AsgradError
        If there is no intact checkpoint, or its settings differ.
    """
    paths = list_checkpoints(folder)
    if not paths:
        raise AsgradError(
            f"no checkpoint in {folder} to resume from. Pass resume=checkpoints.begun to "
            "start a new run when the folder is empty."
        )
    for path in reversed(paths):
        try:
            state, metadata = load_checkpoint(path)
            matches = settings is None or not _describe_difference(metadata["settings"], settings)
            chunks = _read_segments(Path(folder), metadata["journal"], events) if matches else []
        except VersionError:
            raise
        except AsgradError as error:
            if isinstance(error.__cause__, MemoryError | PermissionError):
                raise  # the checkpoint itself may be intact
            message = f"{error} Setting it aside and trying the previous checkpoint."
            warnings.warn(message, CheckpointWarning, stacklevel=2)
            with suppress(OSError):
                path.rename(path.with_name(f"damaged-{path.name}"))
            continue
        if settings is not None:
            _check_settings(path, metadata["settings"], settings)
        return state, chunks, metadata
    raise AsgradError(f"every checkpoint in {folder} is damaged; the run cannot be resumed.")


def _describe_difference(saved: dict[str, Any], current: dict[str, Any]) -> str:
    """Describe the first difference between two runs' settings, or return "" if they match."""
    problems = saved["problem"], current["problem"]
    return difference(*problems) or difference(_comparable(saved), _comparable(current))


def _comparable(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the run's settings with the entries blanked that are checked separately on resume."""
    return {**settings, "problem": 0, "arithmetic": 0, "times": without_folders(settings["times"])}


def without_folders(label: object) -> str:
    """Remove the folders from the absolute paths in a label such as that of a time model.

    A resumed run must have the same label, but its files may have moved.
    """
    root = r"(?:[A-Za-z]:)?[/\\]"
    quoted, plain = rf'"{root}(?:[^"]*[/\\])?([^"]*)"', rf'{root}(?:[^,"=+]*[/\\])?'
    return re.sub(rf"(?<==)(?:{quoted}|{plain})", r"\1", str(label))


def _check_settings(path: Path, saved: dict[str, Any], current: dict[str, Any]) -> None:
    """Raise if the checkpoint was written with other settings or another problem."""
    if text := _describe_difference(saved, current):
        hint = "" if " = " in text else " (seed its initialization)"
        raise AsgradError(
            f"{path} was written by a run with {text}; a resumed run must have the "
            f"same{hint}. To start a new run from its model, pass x0=checkpoints.model."
        )


def load_checkpoint(path: Path) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Return the state arrays and the metadata of the checkpoint at `path`.

    Raises
    ------
    AsgradError
        If the checkpoint is damaged or from a newer release.
    """
    metadata = _read_metadata(path)
    return _upgrade(path, read_arrays(path / _STATE, metadata["state_checksum"]), metadata)


def load_metadata(path: Path) -> dict[str, Any]:
    """Return the verified metadata of the checkpoint at `path`; raise like `load_checkpoint`."""
    return _upgrade(path, {}, _read_metadata(path))[1]


def _read_metadata(path: Path) -> dict[str, Any]:
    """Return checkpoint.json as stored, after verifying its checksum."""
    try:
        metadata: Any = json.loads(read_limited(path / _METADATA))
        if isinstance(metadata, dict):
            CHECKPOINT_FORMAT.reject_newer(path, metadata.get("version"))
        if not isinstance(metadata, dict) or metadata.pop("head_checksum", None) != checksum(
            metadata
        ):
            raise ValueError(f"{_METADATA} does not match its checksum")
    except VersionError:
        raise
    except (OSError, ValueError, RecursionError) as error:
        raise AsgradError(f"checkpoint {path} is damaged: {error}.") from error
    if metadata.get("kind") != _KIND:
        raise VersionError(f"{path} is not an {_KIND}, got {short_repr(metadata.get('kind'))}.")
    return metadata


def _upgrade(
    path: Path, arrays: dict[str, np.ndarray], metadata: dict[str, Any]
) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Convert the contents of a checkpoint to the current format."""
    stored = {"arrays": arrays, "metadata": metadata}
    upgraded = CHECKPOINT_FORMAT.upgrade(path, metadata.get("version"), stored)
    return upgraded["arrays"], upgraded["metadata"]
