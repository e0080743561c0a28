"""What workers elsewhere delivered, kept on disk so that the run can be replayed.

FOLDER/000000.safetensors, 000001.safetensors, ...: in each some deltas, by "worker.draw.model", the
last the CRC-32 of the model that the job had read. Where two have the same worker and draw, as
after a run was resumed, the later one counts.
"""

from __future__ import annotations

import queue
import shutil
import threading
import zlib
from pathlib import Path
from typing import NamedTuple

import numpy as np

from asgrad._utils.files import require_safetensors, write_arrays
from asgrad.errors import AsgradError, describe_error, warn

_FILE = 1 << 26  # bytes of deltas in a file, about


class _Place(NamedTuple):
    """Where a delta stands, and the CRC-32 of the model that it was computed from."""

    path: Path
    name: str
    model: int


class _Cut(NamedTuple):
    """A place between deltas up to which all is to be written."""

    is_written: threading.Event
    is_last: bool


class Deltas:
    """Those of a finished run.

    Parameters
    ----------
    folder : path

    Raises
    ------
    AsgradError
        If there are none, or a file is damaged.
    """

    def __init__(self, folder: str | Path):
        require_safetensors()
        self.folder = Path(folder)
        self._places: dict[tuple[int, int], _Place] = {}
        for path in _files(self.folder):
            for name in _opened(path).keys():  # noqa: SIM118 - it is no mapping
                worker, draw, model = map(int, name.split("."))
                self._places[worker, draw] = _Place(path, name, model)
        if not self._places:
            raise AsgradError(
                f"{self.folder} holds no deltas of a run: none are kept where they outgrow "
                "most_bytes, or the disk. Its times serve all the same: --times from-run:FOLDER."
            )

    def of(self, worker: int, draw: int, x: np.ndarray) -> np.ndarray:
        """Return what a job delivered, if `x` is the model that it had read.

        Raises
        ------
        AsgradError
            If it is another one, or the run has no such job.
        """
        place = self._places.get((worker, draw))
        if place is None:
            raise AsgradError(f"{self.folder} holds no delta of worker {worker}, draw {draw}.")
        if place.model != _digest(x):
            raise AsgradError(
                f"{self.folder} holds what worker {worker} computed, as draw {draw}, from another "
                "model than the replay has there; such a run is replayed with its own recipe, "
                "stepsize, start and dtype alone. For others its workers must compute anew."
            )
        found: np.ndarray = _opened(place.path).get_tensor(place.name)
        return found


class DeltaWriter:
    """Writes deltas while the run goes on, in a thread of its own.

    Parameters
    ----------
    folder : path
        What stands there is kept if the run goes on, else removed.
    most_bytes : float
        Once there would be more than that, all are removed: a part of them is of no use.
    resumed : bool
    """

    def __init__(self, folder: Path, most_bytes: float, resumed: bool = False):
        require_safetensors()
        self.folder, self._left = folder, most_bytes
        self.is_whole = True
        """Whether all that was delivered is kept."""
        if not resumed:
            shutil.rmtree(folder, ignore_errors=True)
        before = _files(folder)
        self._left -= sum(path.stat().st_size for path in before)
        self._n_files = int(before[-1].stem) + 1 if before else 0
        self._inbox: queue.SimpleQueue[tuple[str, np.ndarray] | _Cut] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, daemon=True, name="asgrad-deltas")
        self._thread.start()

    def keep(self, worker: int, draw: int, x: np.ndarray, delta: np.ndarray) -> None:
        """Keep a delta, which nobody may write to any more, computed from the model `x`."""
        if self.is_whole:
            delta.flags.writeable = False
            self._inbox.put((f"{worker}.{draw}.{_digest(x)}", delta.reshape(-1)))

    def cut(self, is_last: bool = False) -> None:
        """Return once all that was given so far is on disk: a checkpoint is about to need it."""
        cut = _Cut(threading.Event(), is_last)
        self._inbox.put(cut)
        while self._thread.is_alive() and not cut.is_written.wait(0.1):
            pass

    def close(self) -> None:
        """Write the rest."""
        self.cut(is_last=True)
        self._thread.join()

    def _work(self) -> None:
        """Write a file whenever there is enough for one, or it is asked for."""
        held: dict[str, np.ndarray] = {}
        cut = None
        while not (cut and cut.is_last):
            item = self._inbox.get()
            cut = item if isinstance(item, _Cut) else None
            if not isinstance(item, _Cut) and self.is_whole:
                held[item[0]] = item[1]
                self._left -= item[1].nbytes
            if self._left < 0 and self.is_whole:
                self._give_up()
            n_bytes = sum(delta.nbytes for delta in held.values())
            if held and (cut or n_bytes >= _FILE):
                self._write(held)
                held = {}
            if cut:
                cut.is_written.set()

    def _write(self, held: dict[str, np.ndarray]) -> None:
        """Write a file; on a full disk the run goes on without."""
        if not self.is_whole:
            return
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            path = self.folder / f"{self._n_files:06}.safetensors"
            write_arrays(path.with_suffix(".writing"), held)
            path.with_suffix(".writing").replace(path)  # so that none is half-written
            self._n_files += 1
        except (OSError, AsgradError):
            self._give_up()

    def _give_up(self) -> None:
        """Remove all."""
        warn(
            f"{self.folder}: deltas outgrew most_bytes, or the disk, and are not kept; the run "
            "goes on, and cannot be replayed."
        )
        self.is_whole = False
        shutil.rmtree(self.folder, ignore_errors=True)


def _files(folder: Path) -> list[Path]:
    """Return the files with deltas, in the order in which they were written."""
    return sorted(folder.glob("[0-9]*.safetensors"))


def _digest(x: np.ndarray) -> int:
    """Return what tells the bits of a model from those of others."""
    return zlib.crc32(np.ascontiguousarray(x).reshape(-1).view(np.uint8).data)


def _opened(path: Path):  # type: ignore[no-untyped-def]
    """Open a file of arrays; each is read when it is asked for."""
    from safetensors import safe_open

    try:
        return safe_open(path, framework="numpy")
    except Exception as error:  # safetensors raises its own kinds
        raise AsgradError(f"{path} is damaged: {describe_error(error)}") from error
