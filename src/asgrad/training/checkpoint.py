"""Checkpoints of a live run: all that it needs to go on, written beside it.

FOLDER/step-000000001234/  state.safetensors  checkpoint.json
FOLDER/journal/            what happened, in segments; a checkpoint names those that led to it
"""

from __future__ import annotations

import hashlib
import json
import queue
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
    write_error,
    checksum,
    locked,
    require_safetensors,
    new_folder,
    read_arrays,
    remove_stale_temporaries,
    recover_replacements,
    uninterrupted,
    write_arrays,
    write_text,
)
from asgrad.errors import (
    AsgradError,
    AsgradWarning,
    check_integer,
    check_path,
    check_positive,
    mention,
)
from asgrad.problems.fingerprint import difference
from asgrad.training.evaluation import evaluations_to_arrays
from asgrad.training.event_log import EVENT_DTYPE, DECISION_DTYPE, EventLog, LogChunk
from asgrad.training.snapshot import Snapshot

_STATE, _FACTS, _PREFIX = "state.safetensors", "checkpoint.json", "step-"
_KIND, _VERSION = "asgrad checkpoint", 6
_JOURNAL = "journal"
_MIN_SEGMENT_EVENTS = 1 << 14  # events; a last segment with fewer is written anew, with what follows it


_CHECKPOINT = FolderKind("checkpoint", lambda path: path.name.startswith(_PREFIX), (_STATE, _FACTS))


class CheckpointWarning(AsgradWarning):
    """A checkpoint could not be written, or is damaged."""


@dataclass(frozen=True)
class Checkpoints:
    """Where and how often a live run is saved, so that it can be resumed.

    Parameters
    ----------
    folder : path
    seconds : float > 0
        Save after so many seconds,
    steps : int >= 1, optional
        or after so many server steps, whichever comes first. The start and the end are always
        saved.
    keep : int >= 1
        How many of the newest stay.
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
        """Whether a run is kept there; with resume=checkpoints.begun a script goes on with its own.

        Raises
        ------
        AsgradError
            If a run writes there.
        """
        if not Path(self.folder).exists():
            return False
        with lock_folder(self.folder):
            return bool(list_checkpoints(self.folder))

    @property
    def model(self) -> np.ndarray:
        """The newest model that is kept there, of shape (dim,): another run may begin there.

        Raises
        ------
        AsgradError
            If there is none, or a run writes there.
        """
        if self.begun:
            for path in reversed(list_checkpoints(self.folder)):
                with suppress(AsgradError):  # a damaged one
                    return load_checkpoint(path)[0]["models"][-1].reshape(-1)
        raise AsgradError(f"Checkpoints: no model can be read in {self.folder}.")


class _OtherVersion(AsgradError):
    """A checkpoint is whole, but not for this asgrad."""


class _SegmentStore:
    """The journal on disk: files that are written once, one after the other.

    Parameters
    ----------
    folder : Path
        Of the checkpoints.
    known : list of list
        Of every segment that stands there its name, events, decisions on them, and checksum.
    """

    def __init__(self, folder: Path, known: list[list[Any]]):
        self._folder, self.known = folder / _JOURNAL, known

    def write(self, parts: Sequence[LogChunk]) -> list[list[Any]]:
        """Write what is new in a journal; return all its segments."""
        try:
            return self._written(parts)
        except OSError as error:
            raise write_error(str(self._folder), error) from error

    def _written(self, parts: Sequence[LogChunk]) -> list[list[Any]]:
        """Write what is new."""
        self._folder.mkdir(parents=True, exist_ok=True)
        there = {path.name for path in self._folder.iterdir()}
        if not all(segment[0] in there for segment in self.known):
            self.known = []  # somebody has removed some: all is written anew
        n_events = sum(part.n_events for part in parts)
        first = sum(segment[1] for segment in self.known)
        if first == n_events:
            return list(self.known)
        kept = list(self.known)
        if kept and kept[-1][1] < _MIN_SEGMENT_EVENTS:
            kept.pop()
        skipped = [sum(segment[i] for segment in kept) for i in (1, 2)]
        name = f"{skipped[0]:012d}-{n_events:012d}.safetensors"
        columns = [_rest(parts, i, skipped[i]) for i in (0, 1)]
        temporary = self._folder / f"{name}.writing"
        arrays = dict(zip(("events", "said"), (c.view(np.uint8) for c in columns), strict=True))
        try:
            checksum = write_arrays(temporary, arrays)
            temporary.replace(self._folder / name)
        finally:  # else every attempt on a full disk would take what has become free there
            temporary.unlink(missing_ok=True)
        self.known = [*kept, [name, columns[0].size, columns[1].size, checksum]]
        return list(self.known)

    def prune(self, wanted: set[str]) -> None:
        """Remove segments that no checkpoint names."""
        for path in self._folder.iterdir():
            if path.name not in wanted:
                path.unlink(missing_ok=True)


def _rest(parts: Sequence[LogChunk], column: int, skipped: int) -> np.ndarray:
    """Return the events (0) or what was said on them (1) of all parts, without the first."""
    found = []
    for part in parts:
        size = part.n_decisions if column else part.n_events
        if skipped < size:
            found.append(part.arrays()[column][skipped:])
        skipped = max(skipped - size, 0)
    return np.concatenate(found) if found else np.zeros(0, (EVENT_DTYPE, DECISION_DTYPE)[column])


def _read_segments(folder: Path, segments: list[list[Any]], events: np.dtype) -> list[LogChunk]:
    """Return the journal of a checkpoint, which holds such events."""
    read = (read_arrays(folder / _JOURNAL / name, found) for name, _, _, found in segments)
    return EventLog().spill_excess(
        LogChunk.of(one["events"].view(events), one["said"].view(DECISION_DTYPE)) for one in read
    )


@contextmanager
def lock_folder(folder: str | Path) -> Iterator[None]:
    """Lock a folder of checkpoints; refuse one to which another run writes.

    Raises
    ------
    AsgradError
    """
    with locked(Path(folder) / _JOURNAL, wait=False) as held:
        if held is False:
            raise AsgradError(
                f"train: another run writes to {folder}; wait until it ends, or take another."
            )
        yield


class CheckpointWriter:
    """Writes checkpoints in a thread of its own; one that fails is reported, and the run goes on.

    Parameters
    ----------
    rule : Checkpoints
    settings : dict
        What a resumed run must agree with.
    step : int
        Where the run begins.
    digests : dict of str to str
        Of the models at the checkpoints before, by step; those to come are added.
    segments : list of list
        Of the journal, as the checkpoint names them from which the run goes on.

    Raises
    ------
    AsgradError
        If another run writes there.
    """

    def __init__(
        self,
        rule: Checkpoints,
        settings: dict[str, Any],
        step: int,
        digests: dict[str, str],
        segments: list[list[Any]],
    ):
        require_safetensors()
        self._rule, self._settings = rule, settings
        self.folder = Path(rule.folder)
        self._step, self._time, self._digests = step, time.monotonic(), digests
        self._segments = _SegmentStore(self.folder, segments)
        self._waiting: queue.Queue[Any] = queue.Queue()
        self.failures: list[str] = []
        self._alone = ExitStack()
        self._take_folder()
        remove_stale_temporaries(self.folder)
        self._thread = threading.Thread(target=self._work, daemon=True, name="asgrad-checkpoints")
        self._thread.start()

    def _take_folder(self) -> None:
        """Lock the folder for this run: of two, each would remove what the other needs."""
        journal = self.folder / _JOURNAL
        with suppress(OSError):  # then nothing can be written, of which `save` warns
            journal.mkdir(parents=True, exist_ok=True)
        self._alone.enter_context(lock_folder(self.folder))

    def release(self) -> None:
        """Let others write to the folder."""
        self._alone.close()

    def due(self, step: int) -> bool:
        """Say whether it is time for another, and the one before is written."""
        late = time.monotonic() - self._time >= self._rule.seconds
        far = self._rule.steps is not None and step - self._step >= self._rule.steps
        return (late or far) and self._waiting.unfinished_tasks == 0

    def save(
        self,
        step: int,
        state: Snapshot,
        journal: Sequence[LogChunk],
        facts: dict[str, Any],
    ) -> None:
        """Have a checkpoint written; `facts` is what JSON can hold, and the evaluations."""
        self._step, self._time = step, time.monotonic()
        self._waiting.put((step, state, journal, facts))

    def close(self) -> None:
        """Wait until all is written."""
        with uninterrupted():
            self._waiting.put(None)
            self._thread.join()
        self.release()

    def _work(self) -> None:
        """Write one after the other."""
        is_warned = False
        while (item := self._waiting.get()) is not None:
            try:
                self._write(*item)
                is_warned = False
            except Exception as error:  # whatever it is, the run goes on
                self.failures.append(f"checkpoint at step {item[0]}: {error}")
                text = f"{self.failures[-1]} The run goes on, and tries again."
                if not is_warned:  # once until one succeeds
                    mention(text, CheckpointWarning)
                is_warned = True
            finally:
                self._waiting.task_done()

    def _write(
        self, step: int, state: Snapshot, journal: Sequence[LogChunk], facts: dict[str, Any]
    ) -> None:
        """Write a checkpoint and remove the oldest."""
        arrays = state.arrays()  # first of all: the run has to spare what is not copied yet
        arrays |= evaluations_to_arrays(facts.pop("evaluations"), facts.pop("metrics", {}))
        segments = self._segments.write(journal)
        self._digests[str(step)] = digest(arrays["models"][-1])
        with new_folder(
            self.folder / f"{_PREFIX}{step:012d}", _CHECKPOINT, overwrite=True
        ) as folder:
            head = {
                "kind": _KIND,
                "version": _VERSION,
                "step": step,
                "state_checksum": write_arrays(folder / _STATE, arrays),
                "journal": segments,
                "settings": self._settings,
                "facts": {**facts, "digests": self._digests},
            }
            head["head_checksum"] = checksum(head)
            write_text(folder / _FACTS, json.dumps(head))  # with line breaks: twice as slow
        there = list_checkpoints(self.folder)
        for old in there[: -self._rule.keep]:
            shutil.rmtree(old, ignore_errors=True)
        wanted = {name for name, *_ in segments}
        for path in there[-self._rule.keep :]:
            with suppress(AsgradError):  # damaged: what it names is of no use
                wanted |= {name for name, *_ in load_metadata(path)["journal"]}
        self._segments.prune(wanted)


def digest(model: np.ndarray) -> str:
    """Return what tells a model's bits from all others: their SHA-256, in hexadecimal digits."""
    return hashlib.sha256(np.ascontiguousarray(model).data).hexdigest()


def list_checkpoints(folder: str | Path) -> list[Path]:
    """Return the checkpoints in a folder, the oldest first."""
    recover_replacements(Path(folder), _CHECKPOINT)
    return sorted(Path(folder).glob(f"{_PREFIX}*"))


def load_newest(
    folder: str | Path, settings: dict[str, Any] | None = None, events: np.dtype = EVENT_DTYPE
) -> tuple[dict[str, np.ndarray], list[LogChunk], dict[str, Any]]:
    """Return state, journal (of such events) and head of the newest checkpoint that is whole.

    Those that are damaged are warned of and renamed.

    Raises
    ------
    AsgradError
        If there is none, or it is one of a run with other settings.
    """
    found = list_checkpoints(folder)
    if not found:
        raise AsgradError(
            f"there is no checkpoint in {folder}, nothing to resume; to begin a run there, or go "
            "on with it, say resume=checkpoints.begun."
        )
    for path in reversed(found):
        try:
            state, head = load_checkpoint(path)
            fits = settings is None or not _difference(head["settings"], settings)
            parts = _read_segments(Path(folder), head["journal"], events) if fits else []
        except _OtherVersion:
            raise
        except AsgradError as error:
            if isinstance(error.__cause__, MemoryError | PermissionError):
                raise  # it may be whole
            message = f"{error} It is set aside and the one before is tried."
            warnings.warn(message, CheckpointWarning, stacklevel=2)
            with suppress(OSError):
                path.rename(path.with_name(f"damaged-{path.name}"))
            continue
        if settings is not None:
            _check_same(path, head["settings"], settings)
        return state, parts, head
    raise AsgradError(f"every checkpoint in {folder} is damaged; the run cannot be resumed.")


def _difference(then: dict[str, Any], now: dict[str, Any]) -> str:
    """Return in what the settings of two runs differ, their problems first; "" if in nothing."""
    problems = then["problem"], now["problem"]
    return difference(*problems) or difference({**then, "problem": 0}, {**now, "problem": 0})


def _check_same(path: Path, then: dict[str, Any], now: dict[str, Any]) -> None:
    """Refuse a checkpoint of a run with other settings, or of another problem."""
    if text := _difference(then, now):
        seeded = "" if " = " in text else ", so seed what it begins with"
        raise AsgradError(
            f"{path} is of a run with {text}; a resumed run must have the same{seeded}. A new run "
            "may begin where that one is, with x0=checkpoints.model."
        )


def load_checkpoint(path: Path) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Return the state in a checkpoint and its head.

    Raises
    ------
    AsgradError
        If it is damaged or of another version.
    """
    head = load_metadata(path)
    return read_arrays(path / _STATE, head["state_checksum"]), head


def load_metadata(path: Path) -> dict[str, Any]:
    """Return the head of a checkpoint, likewise."""
    try:
        head: Any = json.loads((path / _FACTS).read_text(encoding="utf-8"))
        if not isinstance(head, dict) or head.pop("head_checksum", None) != checksum(head):
            raise ValueError(f"{_FACTS} is not what was written")
    except (OSError, ValueError, RecursionError) as error:
        raise AsgradError(f"checkpoint {path} is damaged: {error}.") from error
    if head.get("kind") != _KIND or head.get("version") != _VERSION:
        raise _OtherVersion(
            f"{path} is of {head.get('kind')} version {head.get('version')}, this asgrad reads "
            f"{_KIND} version {_VERSION}; go on with the one that wrote it."
        )
    return head  # type: ignore[no-any-return]
