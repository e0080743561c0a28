"""The parameter server's model versions, and their snapshots for evaluations and checkpoints.

If the workers copy the model when a job is submitted, there is a single version, which steps update
in place. With `reads_current_model`, checkpoints of a large model are also written without a copy,
and the run waits for them.
"""

from __future__ import annotations

import mmap

import numpy as np

from asgrad.engine.replay.buffers import ReplayBuffers
from asgrad.engine.replay.plan import Plan
from asgrad.training.snapshot import Snapshot

STATE_BUFFERS = (
    "table", "table_sum", "table_weights", "correction_memory", "optimizer_memory",
    "stepsize_memory", "download_residual", "estimator_memory",
)  # fmt: skip
"""Buffers that a step modifies in place: some entries of the gradient table, and all the rest."""
_BY_STEP = ("first_row", "slot", "n_used", "step_times")
STEPS_AHEAD = 1 << 16
"""Largest number of steps by which the replay plan grows at once."""


class ModelStore:
    """Keeps each version of the server's model for as long as a job or a snapshot may read it.

    Parameters
    ----------
    buffers : ReplayBuffers
        The arrays of the replay loop: room for the model versions, and the optimizer's state.
    x0 : numpy.ndarray of shape (dim,), or None
        Initial model, which is copied. None if a checkpoint supplies the model.
    in_place : bool
        Whether steps overwrite the model, so that only the newest version exists.
    is_large : bool
        Whether the model is large enough to avoid copying it.

    Attributes
    ----------
    n_steps : int
        Number of steps taken.
    """

    _starts = False  # see `KernelParameters.starts`

    def __init__(
        self, buffers: ReplayBuffers, x0: np.ndarray | None, in_place: bool, is_large: bool
    ):
        self.n_steps = 0
        self.in_place = in_place
        self._buffers = buffers
        self._is_large = is_large
        self._free = list(range(buffers.models.shape[0]))
        self._readers = {0: 1}
        """Number of holders of each stored model version, by step."""
        self._snapshots: list[Snapshot] = []
        """Snapshots that another thread is still copying. They hold their model versions."""
        self._lent_sums: list[np.ndarray] = []
        """Gradients and sums that are read-only until the lent snapshots are released."""
        self._plan = _empty_plan(1024, 64)
        self._n_rows = 0
        """The replay plan, which also locates the versions, and its rows for the next step."""
        self._plan.slot[0] = slot = self._free.pop()
        if x0 is not None:
            buffers.models[slot, :, 0] = x0

    def model(self, step: int) -> np.ndarray:
        """Return a view of x_step, of shape (dim, 1), valid while the version is held."""
        block: np.ndarray = self._buffers.models[self._plan.slot[step]]
        return block

    def download(self, step: int) -> np.ndarray:
        """Return what a job reads, as one column: its model, then an estimator's `sent` state."""
        if self._buffers.sent.size == 0:
            return self.model(step)
        sent: np.ndarray = self._buffers.sent[self._plan.slot[step]]
        return sent if self._starts else np.concatenate([self.model(step), sent])

    def holds(self, step: int) -> bool:
        """Return True if x_step is available. With in-place steps, only the newest version is."""
        return step in self._readers

    def hold(self, step: int) -> None:
        """Keep the model x_step until a matching `release`. The newest model is always kept."""
        if not self.in_place:
            self._readers[step] += 1

    def release(self, step: int) -> None:
        """Undo one `hold` of the model x_step, and free that model if nothing else holds it."""
        if self.in_place or step not in self._readers:
            return
        self._readers[step] -= 1
        if self._readers[step] == 0:
            del self._readers[step]
            self._free.append(int(self._plan.slot[step]))

    def snapshot_of_model(self) -> Snapshot:
        """Return a snapshot that holds only the current model, for an evaluation."""
        return self._make_snapshot([self.n_steps], {}, {})

    def _make_snapshot(
        self,
        steps: list[int],
        frozen: dict[str, np.ndarray | list[np.ndarray]],
        changing: dict[str, np.ndarray],
        is_lent: bool = False,
    ) -> Snapshot:
        """Return a snapshot that holds the given model versions until it is released."""
        for step in steps:
            self.hold(step)
        if self.in_place:
            changing = {**changing, "models": self._buffers.models}
        else:
            frozen = {**frozen, "models": [self.model(step) for step in steps]}
        self._snapshots.append(Snapshot(frozen, changing, steps, is_lent))
        return self._snapshots[-1]

    def _wait_for_lent_snapshots(self) -> None:
        """Block until no checkpoint reads the run's arrays directly."""
        for snapshot in self._snapshots:
            if snapshot.is_lent:
                snapshot.wait()
        while self._lent_sums:
            self._lent_sums.pop().flags.writeable = True

    def _protect_snapshots(self) -> None:
        """Drop finished snapshots, and let the others copy what the next step will modify."""
        self._wait_for_lent_snapshots()
        for snapshot in [candidate for candidate in self._snapshots if candidate.released]:
            self._snapshots.remove(snapshot)
            for step in snapshot.steps:
                self.release(step)
        size, entries = self._buffers.gradient.size, self._plan.entry[: self._n_rows]
        for snapshot in self._snapshots:
            for entry in set(entries[entries >= 0].tolist()):
                snapshot.save("table", entry * size, (entry + 1) * size)
            for name in (*STATE_BUFFERS[1:], "models"):
                snapshot.save(name)

    def _restore_models(self, n_steps: int, readers: dict[int, int], models: np.ndarray) -> None:
        """Store the `models` of a checkpoint at `n_steps`: one per key of `readers`, in order."""
        self.n_steps = n_steps
        self._readers = readers
        steps = sorted(readers)
        if n_steps + 2 > self._plan.slot.size:
            self._plan = _empty_plan(n_steps + 2 + STEPS_AHEAD, self._plan.entry.size)
        self._free = list(range(self._buffers.models.shape[0]))
        for step in steps:
            if not self._free:
                self._grow_models()
            self._plan.slot[step] = self._free.pop()
        if self.in_place:
            self._restore_buffer("models", models[-1:])
        else:
            self._buffers.models[self._plan.slot[steps]] = models

    def _restore_buffer(self, name: str, saved: np.ndarray) -> None:
        """Set a buffer to the `saved` values. For a large model, `saved` replaces the buffer."""
        block = getattr(self._buffers, name)
        fits = (saved.shape, saved.dtype) == (block.shape, block.dtype) and saved.flags.carray
        if self._is_large and fits:
            self._buffers = self._buffers._replace(**{name: saved})
        else:
            block[:] = saved

    def _resize(self, n_steps: int, n_rows: int) -> None:
        """Grow the replay plan, copying only the per-step entries of models that are still held.

        Untouched pages cost no memory, so memory use does not grow with the length of the run.
        """
        grown, held = _empty_plan(n_steps, n_rows), list(self._readers)
        for name, old, new in zip(Plan._fields, self._plan, grown, strict=True):
            copied = held if name in _BY_STEP else slice(old.size)
            new[copied] = old[copied]
        self._plan = grown

    def _grow_models(self) -> None:
        """Double the room for model versions. Views held by workers stay valid."""
        old = self._buffers.models
        grown = np.empty((2 * old.shape[0], *old.shape[1:]), old.dtype)
        grown[: old.shape[0]] = old
        self._free += range(old.shape[0], grown.shape[0])
        sent = np.concatenate([self._buffers.sent, self._buffers.sent])
        self._buffers = self._buffers._replace(models=grown, sent=sent)


def _empty_plan(n_steps: int, n_rows: int) -> Plan:
    """Return an empty replay plan for `n_steps` steps of up to `n_rows` gradients each."""
    row: dict[str, np.ndarray] = {name: np.zeros(n_rows, np.int64) for name in Plan._fields}
    row["weight"] = np.zeros(n_rows)
    for name in _BY_STEP:  # use mmap, because np.zeros may touch every page
        pages = mmap.mmap(-1, 8 * n_steps)
        row[name] = np.frombuffer(pages, np.float64 if name == "step_times" else np.int64)
    row["evaluated"] = np.zeros(0, np.int64)
    return Plan(**row)
