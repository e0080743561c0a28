"""The numbers of a live run: the model's versions, and the steps from one to the next.

A step is the walk of `replay`, compiled once for both, over a plan that grows with the run.
"""

from __future__ import annotations

import mmap
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from asgrad._utils.system import check_memory
from asgrad.engine.replay.buffers import estimate_buffer_bytes, sums_by_version, describe_buffers, allocate_buffers
from asgrad.engine.replay.loop import (
    N_CURSORS,
    PAUSE,
    STEP,
    bind_calls,
    make_calls,
    compile_replay_loop,
    read_delivered_gradient,
)
from asgrad.engine.replay.plan import Plan
from asgrad.engine.replay.replay import make_kernel_parameters
from asgrad.kernels.struct_ref import LayoutCache
from asgrad.methods.base import MethodInit
from asgrad.problems.base import Packed, Problem
from asgrad.recipes import Parts
from asgrad.training.snapshot import Snapshot
from asgrad.training.workers.base import Job

ARITHMETIC_VERSION = 4
"""Raised whenever the same trace and problem give other bits than before, from whatever change."""
_MEMORY = ("table", "table_sum", "table_weights", "correction_memory", "optimizer_memory")
"""What steps change in place: of the table the entries that they name, of all else everything."""
_BY_STEP = ("first_row", "slot", "n_used", "moment")
_STEPS_AHEAD = 1 << 16
_FEW = 1 << 13  # numbers, to copy which takes less time than to lay out other blocks
_NO_INDICES = np.zeros(1, np.int32)
_NO_LAYOUT = np.zeros(1, np.int64)


@dataclass
class _Sum:
    """Gradients that have been added up, since their factor will be the same."""

    numbers: np.ndarray
    """float of shape (dim, 1)."""
    read_step: int
    """The oldest model at which one of them was taken."""


class ModelUpdater:
    """Model versions, kept as long as a job may read them, and the arithmetic of the steps.

    Parameters
    ----------
    problem : Problem
    parts : Parts
        Of the recipe.
    opening : Opening
        Of the method: how many workers begin, and how large its table is.
    x0 : numpy.ndarray, shape (dim,)
    gamma : float
        The stepsize γ.
    dtype : str
    run : mapping
        What the parts may take from the run.
    key : int
        Of the stream from which chance follows where directions are encoded.
    """

    def __init__(
        self,
        problem: Problem,
        parts: Parts,
        opening: MethodInit,
        x0: np.ndarray,
        gamma: float,
        dtype: str,
        run: Mapping[str, float],
        key: int = 0,
    ):
        self.n_steps = 0
        # Both have done their work where a gradient comes from.
        encoder, parts = parts.encoder, replace(parts, encoder=None, work=None)
        calls = make_calls(read_delivered_gradient, parts)
        self._walk = compile_replay_loop(dtype)
        self._rules = make_kernel_parameters(parts, run, problem)
        n_scratch = 0
        if encoder is not None and encoder.twice:  # it is called for directions, too
            calls = calls._replace(encoder=type(encoder).kernel)
            numbers = encoder.numbers(encoder.parameters())
            self._rules = self._rules._replace(encoder=numbers, twice=True)
            n_scratch = encoder.n_scratch(problem.dim)
        self._calls, self._key = LayoutCache()(bind_calls(calls, dtype)), key
        self._laid_out = LayoutCache(), LayoutCache(), LayoutCache()
        n_slots, lane = opening.workers.size + 2, np.array([gamma])
        check_memory(
            "train",
            describe_buffers(problem, parts, n_slots, opening.n_entries),
            estimate_buffer_bytes(problem, parts, 1, dtype, n_slots, opening.n_entries),
            "take fewer workers, or a recipe that remembers less",
        )
        # Twice as many: some may be held by a snapshot alone. What is never used takes no memory.
        self._blocks = allocate_buffers(
            problem, parts, lane, np.dtype(dtype), 2 * n_slots, opening.n_entries
        )._replace(encoder_scratch=np.zeros(n_scratch, np.int64))
        self._free = list(range(self._blocks.models.shape[0]))
        self._readers = {0: 1}
        self._snapshots: list[Snapshot] = []
        """Those that another thread is still copying; they hold the versions in them."""
        self._plan = _empty_plan(1024, 64)
        self._n_rows = 0
        self._gradients: list[np.ndarray] = []
        self._n_used = 0
        """How many gradients steps have used, the coming one included."""
        self.sums = parts.correction is None
        """Whether gradients that wait for a step are added up as they come: all of an entry, or,
        where their factor will depend on the delay, those of one model that come one after the
        other (`walk._gather`)."""
        self._by_model = sums_by_version(parts)
        self._waiting: dict[int, list[_Sum]] = {}
        """By table entry; at −1 for the coming step alone."""
        self._only_read = self.sums and not self._by_model and opening.n_entries == 0
        self._cursor = np.zeros(N_CURSORS, np.int64)
        self._cursor[PAUSE] = 1
        self._no_values = np.zeros(0, dtype)
        slot = self._free.pop()
        self._plan.slot[0] = slot
        self._blocks.models[slot, :, 0] = x0

    def model(self, step: int) -> np.ndarray:
        """Return x_step, of shape (dim, 1); a view that stays valid while the step is held."""
        block: np.ndarray = self._blocks.models[self._plan.slot[step]]
        return block

    def hold(self, step: int) -> None:
        """Keep x_step for one more reader. The newest version is kept without readers too."""
        self._readers[step] += 1

    def release(self, step: int) -> None:
        """Note that one reader less needs x_step."""
        self._readers[step] -= 1
        if self._readers[step] == 0:
            del self._readers[step]
            self._free.append(int(self._plan.slot[step]))

    def add_row(
        self,
        entry: int,
        weight: float,
        keeps: int = 0,
        worker: int = 0,
        read_step: int = 0,
        gradient: np.ndarray | None = None,
    ) -> None:
        """Write a row of the coming step, as `Plan` describes it.

        `gradient`, of shape (dim, 1), is None where its entry has it already.
        """
        row = self._n_rows
        if row >= self._plan.entry.size:
            self._resize(self._plan.slot.size, 2 * row)
        plan = self._plan
        plan.entry[row], plan.weight[row], plan.keeps[row] = entry, weight, keeps
        plan.worker[row], plan.read_step[row] = worker, read_step
        plan.computes[row] = gradient is not None
        plan.draw[row] = len(self._gradients)
        if gradient is not None:
            self._gradients.append(gradient)
        self._n_rows = row + 1

    def apply(self, job: Job, weight: float) -> None:
        """Add a gradient, with its weight, to those that wait for the coming step."""
        if self.sums:
            self._add(-1, job, weight)

    def keep(self, job: Job, entry: int, used: bool) -> None:
        """Add a gradient to those that wait in a table entry for the first step that uses it.

        Where a step has `used` others of the entry, and factors are all 1, each is kept by itself:
        it is added to their sum then, one after the other, as in a replay.
        """
        if self.sums and (self._by_model or not used):
            self._add(entry, job, 1.0)

    def clear(self, entry: int) -> None:
        """Forget the gradients that wait in a table entry."""
        self._waiting.pop(entry, None)

    def use(self, job: Job, entry: int, weight: float, keeps: int) -> None:
        """Write the row of a gradient that enters the coming step for the first time.

        The first of those that were added up stands for all.
        """
        self._n_used += job.work
        if job.gradient is not None:
            self.add_row(entry, weight, keeps, job.worker, job.read_step, job.gradient)
            return
        weight = 1.0 if entry < 0 else weight  # a single gradient has its weight already
        for total in self._waiting.pop(entry, []):
            self.add_row(entry, weight, keeps, job.worker, total.read_step, total.numbers)

    def _add(self, entry: int, job: Job, weight: float) -> None:
        """Add a gradient to a sum, in the order and with the rounding of a replay."""
        assert job.gradient is not None
        g, sums = job.gradient, self._waiting.setdefault(entry, [])
        job.gradient = None
        if weight != 1.0:
            g = g * g.dtype.type(weight)
        if not sums or (self._by_model and sums[-1].read_step != job.read_step):
            sums.append(_Sum(g, job.read_step))
            return
        total = sums[-1]
        if not total.numbers.flags.writeable:
            total.numbers = total.numbers.copy()
        total.numbers += g
        total.read_step = min(total.read_step, job.read_step)

    def step(self, now: float = 0.0) -> None:
        """Take the step whose rows have been written, at the moment `now`."""
        if self._snapshots:
            self._spare_snapshots()
        step = self.n_steps
        if step + 2 > self._plan.slot.size:
            self._resize(step + 2 + min(step, _STEPS_AHEAD), self._plan.entry.size)
        if not self._free:
            self._grow_models()
        # Last readers may leave with this step: their slots are free only after it.
        self._plan.slot[step + 1] = self._free.pop()
        self._plan.moment[step] = now
        self._plan.n_used[step + 1] = self._n_used
        self._walk_one_step()
        self.n_steps = step + 1
        self._readers[step + 1] = 1
        self.release(step)

    def snapshot(self, gradients: list[np.ndarray]) -> Snapshot:
        """Return all that `restore` needs, and `gradients` that wait, for another thread."""
        sums = [(entry, total) for entry, totals in self._waiting.items() for total in totals]
        waiting = [total.numbers for _, total in sums]
        for array in (*waiting, *gradients):
            array.flags.writeable = False  # it is copied before anything is added to it
        none = np.zeros((0, *self._blocks.gradient.shape), self._blocks.gradient.dtype)
        changing = {name: getattr(self._blocks, name) for name in _MEMORY}
        held_by_snapshots = Counter(step for other in self._snapshots for step in other.steps)
        steps = sorted(s for s, n in self._readers.items() if n > held_by_snapshots[s])
        kept = {
            "gradients": gradients or none,
            "sum_entries": np.array([entry for entry, _ in sums], np.int64),
            "sum_steps": np.array([total.read_step for _, total in sums], np.int64),
            "sums": waiting or none,
            "model_steps": np.array(steps, np.int64),
            "n_used": np.array([self._n_used], np.int64),
        }
        return self._snapshot_of(steps, kept, changing)

    def snapshot_of_model(self) -> Snapshot:
        """Return the newest model, likewise: the only one of `models`."""
        return self._snapshot_of([self.n_steps], {}, {})

    def _snapshot_of(
        self,
        steps: list[int],
        kept: dict[str, np.ndarray | list[np.ndarray]],
        changing: dict[str, np.ndarray],
    ) -> Snapshot:
        """Return a snapshot that holds these versions until it has ended."""
        for step in steps:
            self.hold(step)
        models = [self.model(step) for step in steps]
        self._snapshots.append(Snapshot({**kept, "models": models}, changing, steps))
        return self._snapshots[-1]

    def _spare_snapshots(self) -> None:
        """Let go of what has been copied; have copied before what the coming step changes."""
        for snapshot in [each for each in self._snapshots if each.released]:
            self._snapshots.remove(snapshot)
            for step in snapshot.steps:
                self.release(step)
        size, entries = self._blocks.gradient.size, self._plan.entry[: self._n_rows]
        for snapshot in self._snapshots:
            for entry in set(entries[entries >= 0].tolist()):
                snapshot.save("table", entry * size, (entry + 1) * size)
            for name in _MEMORY[1:]:
                snapshot.save(name)

    def restore(self, arrays: dict[str, np.ndarray], n_steps: int, readers: dict[int, int]) -> None:
        """Read the numbers as they were after `n_steps`.

        Parameters
        ----------
        arrays : dict
        n_steps : int
        readers : dict of int to int
            How many readers each version has that is kept; the newest has one more.

        Raises
        ------
        ValueError
            If other versions are stored than have readers.
        """
        steps = arrays["model_steps"].tolist()
        if steps != sorted(readers):
            raise ValueError(f"versions {steps} are stored, {sorted(readers)} are held.")
        self.n_steps, self._readers = n_steps, readers
        if n_steps + 2 > self._plan.slot.size:
            self._plan = _empty_plan(n_steps + 2 + _STEPS_AHEAD, self._plan.entry.size)
        self._n_used = int(arrays.get("n_used", np.zeros(1))[0])
        self._plan.n_used[n_steps] = self._n_used
        self._free = list(range(self._blocks.models.shape[0]))
        for step in steps:
            if not self._free:
                self._grow_models()
            self._plan.slot[step] = self._free.pop()
        for step, model in zip(steps, arrays["models"], strict=True):
            self._blocks.models[self._plan.slot[step]] = model
        columns = (arrays["sum_entries"].tolist(), arrays["sum_steps"].tolist(), arrays["sums"])
        self._waiting = {}
        for entry, read_step, total in zip(*columns, strict=True):
            self._waiting.setdefault(entry, []).append(_Sum(total.copy(), read_step))
        for name in _MEMORY:
            block = getattr(self._blocks, name)
            if block.size:  # what a run remembers nothing in, its checkpoint need not name
                block[:] = arrays[name]

    def _walk_one_step(self) -> None:
        """Let the walk compute the next version."""
        plan, values, (as_plan, as_rules, as_blocks) = self._plan, self._no_values, self._laid_out
        step, gradients = self.n_steps, self._gradients
        blocks: Any = as_blocks(self._blocks)
        plan.first_row[step], plan.first_row[step + 1] = 0, self._n_rows
        if len(gradients) != 1:
            values = np.concatenate(gradients).reshape(-1) if gradients else values
        elif gradients[0].size > _FEW and plan.entry[0] < 0 and self._may_stand(gradients[0]):
            blocks, plan.draw[0] = self._blocks._replace(direction=gradients[0]), -1
        else:
            values = gradients[0].ravel()  # it is only read
        data, rules = Packed(values, _NO_INDICES, _NO_LAYOUT), as_rules(self._rules)
        self._cursor[STEP] = step
        self._walk(self._calls, data, self._key, as_plan(plan), rules, blocks, self._cursor)
        self._n_rows = 0
        self._gradients = []

    def _may_stand(self, gradient: np.ndarray) -> bool:
        """Say whether a gradient may stand as the direction itself, without a copy.

        One that is read-only (Ray's object store) may if nothing will be written to it.
        """
        return gradient.flags.writeable or (self._only_read and self._plan.weight[0] == 1.0)

    def _resize(self, n_steps: int, n_rows: int) -> None:
        """Make room in the plan. Of the past only the steps that are held come along: memory that
        nobody writes to costs nothing, so that a run needs none for its length."""
        grown, held = _empty_plan(n_steps, n_rows), list(self._readers)
        for name, old, new in zip(Plan._fields, self._plan, grown, strict=True):
            kept = held if name in _BY_STEP else slice(old.size)
            new[kept] = old[kept]
        self._plan = grown

    def _grow_models(self) -> None:
        """Make room for more model versions; views that workers hold stay valid."""
        old = self._blocks.models
        grown = np.empty((2 * old.shape[0], *old.shape[1:]), old.dtype)
        grown[: old.shape[0]] = old
        self._free += range(old.shape[0], grown.shape[0])
        self._blocks = self._blocks._replace(models=grown)


def _empty_plan(n_steps: int, n_rows: int) -> Plan:
    """Return an empty plan with room for so many steps, and rows within one step."""
    row: dict[str, np.ndarray] = {name: np.zeros(n_rows, np.int64) for name in Plan._fields}
    row["weight"] = np.zeros(n_rows)
    for name in _BY_STEP:  # from the system itself: np.zeros may write to all of it
        pages = mmap.mmap(-1, 8 * n_steps)
        row[name] = np.frombuffer(pages, np.float64 if name == "moment" else np.int64)
    row["evaluated"] = np.zeros(0, np.int64)
    return Plan(**row)
