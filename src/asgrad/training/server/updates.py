"""Model versions and update steps of the parameter server.

A step runs the compiled loop of `replay` on a plan that grows during the run. Training and replay
therefore agree bit for bit by construction.
"""

from __future__ import annotations

import mmap
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from asgrad._utils.system import check_memory
from asgrad.engine.replay.buffers import (
    allocate_buffers,
    describe_buffers,
    estimate_buffer_bytes,
    sums_by_version,
)
from asgrad.engine.replay.loop import (
    N_CURSORS,
    PAUSE,
    STEP,
    bind_calls,
    compile_replay_loop,
    make_calls,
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

_MEMORY = ("table", "table_sum", "table_weights", "correction_memory", "optimizer_memory")
"""Buffers that steps modify in place: single entries of the table, and all of the others."""
_BY_STEP = ("first_row", "slot", "n_used", "moment")
_STEPS_AHEAD = 1 << 16
_COPY_THRESHOLD = 1 << 13  # below this many values, copying is faster than rebinding the buffers
_NO_INDICES = np.zeros(1, np.int32)
_NO_LAYOUT = np.zeros(1, np.int64)


@dataclass
class _GradientSum:
    """A running sum of gradients that will share one stepsize factor."""

    numbers: np.ndarray
    """The sum, of shape (dim, 1)."""
    read_step: int
    """The oldest model version at which one of the gradients was computed."""


class ModelUpdater:
    """Computes the server's steps and keeps each model version for as long as a job may read it.

    Parameters
    ----------
    problem : Problem
        The objective.
    parts : Parts
        The recipe's stepsize rule, optimizer, correction and other parts.
    method_init : MethodInit
        Gives the number of initial jobs and the size of the method's gradient table.
    x0 : numpy.ndarray of shape (dim,)
        Initial model.
    gamma : float
        Stepsize γ.
    dtype : str
        Floating-point type of the model.
    run : mapping
        Run constants that the parts may use, such as the concurrency.
    key : int
        Key of the random stream used to encode the update direction.
    """

    def __init__(
        self,
        problem: Problem,
        parts: Parts,
        method_init: MethodInit,
        x0: np.ndarray,
        gamma: float,
        dtype: str,
        run: Mapping[str, float],
        key: int = 0,
    ):
        self.n_steps = 0
        # The workers have already applied the encoder and the local steps.
        encoder, parts = parts.encoder, replace(parts, encoder=None, work=None)
        calls = make_calls(read_delivered_gradient, parts)
        self._replay_loop = compile_replay_loop(dtype)
        self._rules = make_kernel_parameters(parts, run, problem)
        n_scratch = 0
        if encoder is not None and encoder.twice:  # the server also encodes the update direction
            calls = calls._replace(encoder=type(encoder).kernel)
            numbers = encoder.numbers(encoder.parameters())
            self._rules = self._rules._replace(encoder=numbers, twice=True)
            n_scratch = encoder.n_scratch(problem.dim)
        self._calls, self._key = LayoutCache()(bind_calls(calls, dtype)), key
        self._laid_out = LayoutCache(), LayoutCache(), LayoutCache()
        n_slots, lane = method_init.workers.size + 2, np.array([gamma])
        check_memory(
            "train",
            describe_buffers(problem, parts, n_slots, method_init.n_entries),
            estimate_buffer_bytes(problem, parts, 1, dtype, n_slots, method_init.n_entries),
            "use fewer workers or a recipe with less state",
        )
        # Double the slots, because snapshots also hold versions. Untouched pages cost no memory.
        self._blocks = allocate_buffers(
            problem, parts, lane, np.dtype(dtype), 2 * n_slots, method_init.n_entries
        )._replace(encoder_scratch=np.zeros(n_scratch, np.int64))
        self._free = list(range(self._blocks.models.shape[0]))
        self._readers = {0: 1}
        self._snapshots: list[Snapshot] = []
        """Snapshots that another thread is still copying. They hold their model versions."""
        self._plan = _empty_plan(1024, 64)
        self._n_rows = 0
        self._gradients: list[np.ndarray] = []
        self._n_used = 0
        """Number of gradients used so far, including those of the next step."""
        self.sums = parts.correction is None
        """Whether gradients that wait for a step are summed on arrival.

        There is one sum per table entry. If the stepsize depends on the delay, there is one per
        sequence of consecutive gradients from the same model version, as in the replay loop.
        """
        self._by_model = sums_by_version(parts)
        self._waiting: dict[int, list[_GradientSum]] = {}
        """Pending sums by table entry. Key −1 holds those used only by the next step."""
        self._only_read = self.sums and not self._by_model and method_init.n_entries == 0
        self._cursor = np.zeros(N_CURSORS, np.int64)
        self._cursor[PAUSE] = 1
        self._no_values = np.zeros(0, dtype)
        slot = self._free.pop()
        self._plan.slot[0] = slot
        self._blocks.models[slot, :, 0] = x0

    def model(self, step: int) -> np.ndarray:
        """Return a view of x_step, of shape (dim, 1), valid while the version is held."""
        block: np.ndarray = self._blocks.models[self._plan.slot[step]]
        return block

    def hold(self, step: int) -> None:
        """Add a reader of x_step. The newest version is kept even without readers."""
        self._readers[step] += 1

    def release(self, step: int) -> None:
        """Remove a reader of x_step, and free the version if that was the last one."""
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
        """Append a row to the plan of the next step; see `Plan` for the fields.

        `gradient` has shape (dim, 1), or is None if the table entry already contains it.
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
        """Add a job's weighted gradient to the sum for the next step."""
        if self.sums:
            self._add(-1, job, weight)

    def keep(self, job: Job, entry: int, used: bool) -> None:
        """Add a job's gradient to the pending sum of a table entry.

        If a step has already `used` the entry and all stepsize factors are 1, the gradient stays
        separate. It is added to the entry later, in the same order as in a replay.
        """
        if self.sums and (self._by_model or not used):
            self._add(entry, job, 1.0)

    def clear(self, entry: int) -> None:
        """Discard the pending gradients of a table entry."""
        self._waiting.pop(entry, None)

    def use(self, job: Job, entry: int, weight: float, keeps: int) -> None:
        """Append the row of a gradient that the next step uses for the first time.

        For summed gradients, the first job adds the rows of the entire sum.
        """
        self._n_used += job.work
        if job.gradient is not None:
            self.add_row(entry, weight, keeps, job.worker, job.read_step, job.gradient)
            return
        weight = 1.0 if entry < 0 else weight  # the weight was applied when it was summed
        for total in self._waiting.pop(entry, []):
            self.add_row(entry, weight, keeps, job.worker, total.read_step, total.numbers)

    def _add(self, entry: int, job: Job, weight: float) -> None:
        """Add a gradient to a pending sum, with the same order and rounding as a replay."""
        assert job.gradient is not None
        g, sums = job.gradient, self._waiting.setdefault(entry, [])
        job.gradient = None
        if weight != 1.0:
            g = g * g.dtype.type(weight)
        if not sums or (self._by_model and sums[-1].read_step != job.read_step):
            sums.append(_GradientSum(g, job.read_step))
            return
        total = sums[-1]
        if not total.numbers.flags.writeable:
            total.numbers = total.numbers.copy()
        total.numbers += g
        total.read_step = min(total.read_step, job.read_step)

    def step(self, now: float = 0.0) -> None:
        """Take the step described by the appended rows, at time `now`."""
        if self._snapshots:
            self._protect_snapshots()
        step = self.n_steps
        if step + 2 > self._plan.slot.size:
            self._resize(step + 2 + min(step, _STEPS_AHEAD), self._plan.entry.size)
        if not self._free:
            self._grow_models()
        # The old version may lose its last reader in this step, but is freed only afterwards.
        self._plan.slot[step + 1] = self._free.pop()
        self._plan.moment[step] = now
        self._plan.n_used[step + 1] = self._n_used
        self._compute_step()
        self.n_steps = step + 1
        self._readers[step + 1] = 1
        self.release(step)

    def snapshot(self, gradients: list[np.ndarray]) -> Snapshot:
        """Return a snapshot of everything `restore` needs, including the pending `gradients`."""
        sums = [(entry, total) for entry, totals in self._waiting.items() for total in totals]
        waiting = [total.numbers for _, total in sums]
        for array in (*waiting, *gradients):
            array.flags.writeable = False  # copy on write
        empty = np.zeros((0, *self._blocks.gradient.shape), self._blocks.gradient.dtype)
        changing = {name: getattr(self._blocks, name) for name in _MEMORY}
        held_by_snapshots = Counter(step for other in self._snapshots for step in other.steps)
        steps = sorted(s for s, n in self._readers.items() if n > held_by_snapshots[s])
        frozen = {
            "gradients": gradients or empty,
            "sum_entries": np.array([entry for entry, _ in sums], np.int64),
            "sum_steps": np.array([total.read_step for _, total in sums], np.int64),
            "sums": waiting or empty,
            "model_steps": np.array(steps, np.int64),
            "n_used": np.array([self._n_used], np.int64),
        }
        return self._make_snapshot(steps, frozen, changing)

    def snapshot_of_model(self) -> Snapshot:
        """Return a snapshot whose `models` entry holds only the current model."""
        return self._make_snapshot([self.n_steps], {}, {})

    def _make_snapshot(
        self,
        steps: list[int],
        frozen: dict[str, np.ndarray | list[np.ndarray]],
        changing: dict[str, np.ndarray],
    ) -> Snapshot:
        """Return a snapshot that holds the given model versions until it is released."""
        for step in steps:
            self.hold(step)
        models = [self.model(step) for step in steps]
        self._snapshots.append(Snapshot({**frozen, "models": models}, changing, steps))
        return self._snapshots[-1]

    def _protect_snapshots(self) -> None:
        """Drop finished snapshots, and let the others copy what the next step will modify."""
        for snapshot in [candidate for candidate in self._snapshots if candidate.released]:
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
        """Restore the model versions and optimizer state after `n_steps` steps.

        Parameters
        ----------
        arrays : dict of str to numpy.ndarray
            The arrays of a snapshot.
        n_steps : int
            Number of steps taken before the snapshot.
        readers : dict of int to int
            Number of readers of each stored version, plus one for the newest.

        Raises
        ------
        ValueError
            If the stored versions are not exactly those with readers.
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
            self._waiting.setdefault(entry, []).append(_GradientSum(total.copy(), read_step))
        for name in _MEMORY:
            block = getattr(self._blocks, name)
            if block.size:  # a checkpoint may omit buffers that the recipe does not use
                block[:] = arrays[name]

    def _compute_step(self) -> None:
        """Compute the next model version with the replay loop."""
        plan, values, (as_plan, as_rules, as_blocks) = self._plan, self._no_values, self._laid_out
        step, gradients = self.n_steps, self._gradients
        blocks: Any = as_blocks(self._blocks)
        plan.first_row[step], plan.first_row[step + 1] = 0, self._n_rows
        if len(gradients) != 1:
            values = np.concatenate(gradients).reshape(-1) if gradients else values
        elif (
            gradients[0].size > _COPY_THRESHOLD
            and plan.entry[0] < 0
            and self._can_skip_copy(gradients[0])
        ):
            blocks, plan.draw[0] = self._blocks._replace(direction=gradients[0]), -1
        else:
            values = gradients[0].ravel()  # read only, so no copy is needed
        data, rules = Packed(values, _NO_INDICES, _NO_LAYOUT), as_rules(self._rules)
        self._cursor[STEP] = step
        self._replay_loop(self._calls, data, self._key, as_plan(plan), rules, blocks, self._cursor)
        self._n_rows = 0
        self._gradients = []

    def _can_skip_copy(self, gradient: np.ndarray) -> bool:
        """Return True if the gradient can serve as the direction buffer without a copy.

        A read-only gradient (from Ray's object store) can only if the step does not write to it.
        """
        return gradient.flags.writeable or (self._only_read and self._plan.weight[0] == 1.0)

    def _resize(self, n_steps: int, n_rows: int) -> None:
        """Grow the plan, copying only the per-step entries of versions that are still held.

        Untouched pages cost no memory, so memory use does not grow with the length of the run.
        """
        grown, held = _empty_plan(n_steps, n_rows), list(self._readers)
        for name, old, new in zip(Plan._fields, self._plan, grown, strict=True):
            copied = held if name in _BY_STEP else slice(old.size)
            new[copied] = old[copied]
        self._plan = grown

    def _grow_models(self) -> None:
        """Double the number of model slots. Views held by workers stay valid."""
        old = self._blocks.models
        grown = np.empty((2 * old.shape[0], *old.shape[1:]), old.dtype)
        grown[: old.shape[0]] = old
        self._free += range(old.shape[0], grown.shape[0])
        self._blocks = self._blocks._replace(models=grown)


def _empty_plan(n_steps: int, n_rows: int) -> Plan:
    """Return an empty plan with capacity for `n_steps` steps and `n_rows` rows per step."""
    row: dict[str, np.ndarray] = {name: np.zeros(n_rows, np.int64) for name in Plan._fields}
    row["weight"] = np.zeros(n_rows)
    for name in _BY_STEP:  # use mmap, because np.zeros may touch every page
        pages = mmap.mmap(-1, 8 * n_steps)
        row[name] = np.frombuffer(pages, np.float64 if name == "moment" else np.int64)
    row["evaluated"] = np.zeros(0, np.int64)
    return Plan(**row)
