"""The steps of a replay whose tensors stay on the module's device.

The plan says which jobs read each model. Their gradients are therefore computed while that model is
current, and wait for their step, so no older model is stored. Gradients for one step, or for one
entry of the gradient table, wait as a sum. An encoder with state must see a worker's gradients in
the order of the plan, so it runs in their step, and they wait separately. A worker's jobs
read the models in the order in which it runs them, which its kept moments require.
"""

from __future__ import annotations

from collections import defaultdict
from copy import deepcopy
from itertools import groupby

import numpy as np
import torch

from asgrad.engine.replay.batching import Interrupted, ReplayTask
from asgrad.engine.replay.loop import make_calls, make_python_calls
from asgrad.engine.replay.plan import USED
from asgrad.engine.replay.torch_optimizer import TorchOptimizer
from asgrad.engine.replay.torch_support import get_row_steps
from asgrad.methods.parts.encoders import Clip, PrivateMomentum
from asgrad.methods.parts.encoders.base import n_state_blocks
from asgrad.methods.parts.encoders.chained import chain_stages
from asgrad.methods.parts.optimizers import Adam
from asgrad.methods.parts.work.local_options import get_local_options, keeps_moments
from asgrad.problems.torch.resident_model import ResidentModel, Tensors, zeros_like


class TorchLoop:
    """Takes the first `n_steps` steps of `task` on `model`, with the gradient stream `key`."""

    def __init__(
        self, task: ReplayTask, model: ResidentModel, key: int, stepsize: float, n_steps: int
    ):
        self._task, self._model, self._key = task, model, key
        plan, encoder = task.plan, task.parts.encoder
        self._stages, self._has_state = chain_stages(encoder), n_state_blocks(encoder) > 0
        self._stepsizes, self._scales = _compute_factors(task, stepsize, n_steps)
        self._optimizer = TorchOptimizer(task.parts.optimizer, model.tensors, task.params.decayed)
        self._keeps_moments = keeps_moments(task.parts.work)
        self._local_optimizers: dict[int, TorchOptimizer] = {}
        self._row_steps = get_row_steps(plan).tolist()
        self._readers: dict[int, list[int]] = defaultdict(list)
        for row, scale in enumerate(self._scales):
            if plan.computes[row] and (scale or self._has_state or self._keeps_moments):
                self._readers[int(plan.read_step[row])].append(row)
        self._unencoded: dict[int, Tensors] = {}
        self._sums: dict[tuple[int, int], Tensors] = {}
        """The waiting sums, by step and table entry."""
        self._momenta: dict[int, Tensors] = {}
        self._table: dict[int, tuple[Tensors, float]] = {}
        self._table_sum = zeros_like(model.tensors) if task.n_entries else []

    def step(self, step: int) -> None:
        """Compute the gradients at x_step, and then replace it by the next model."""
        plan = self._task.plan
        rows = range(plan.first_row[step], plan.first_row[step + 1])
        for row in self._readers.pop(step, ()):
            if not self._has_state:
                self._deliver(row, self._compute_job(row))
            elif row not in rows or self._keeps_moments:
                self._unencoded[row] = self._compute_job(row)
        for row in rows if self._has_state else ():
            if plan.computes[row]:
                self._deliver(row, self._unencoded.pop(row, []) or self._compute_job(row))
        direction = self._sums.pop((step, -1), None)
        if self._table_sum:
            self._update_table(step, rows)
            direction = _add(direction or zeros_like(self._table_sum), self._table_sum)
        direction = direction or zeros_like(self._model.tensors)
        self._optimizer.step(step, self._stepsizes[step], direction)

    def _compute_job(self, row: int) -> Tensors:
        """Return the result of a job that reads the current model, as `add_up_gradients` does."""
        plan, work, model = self._task.plan, self._task.parts.work, self._model
        worker, n_gradients = int(plan.worker[row]), int(plan.work[row])
        offset, decay, momentum, weight_decay = get_local_options(work)
        eta = work.local_stepsize if work else 0.0
        decay **= int(plan.read_step[row])
        if self._keeps_moments:
            return self._compute_adam_job(row, int(plan.draw[row]) + int(offset), decay)
        start = model.vector.clone() if eta and n_gradients > 1 else None
        total: Tensors = []
        velocity: Tensors = []
        for q in range(n_gradients):
            if self._task.stop.is_set():
                raise Interrupted
            g = model.compute_gradient(worker, int(plan.draw[row]) + int(offset) + q, self._key)
            if total and work and work.proximal:
                _add(g, total, -work.proximal * eta * decay)
            if weight_decay:
                optional = getattr(self._task.problem, "optional_tensors", ())
                used = [y * g[i].any() if i in optional else y for i, y in enumerate(model.tensors)]
                _add(g, used, weight_decay)
            if momentum:
                velocity = _add(g, velocity, momentum) if velocity else g
                total = total or zeros_like(g)  # it must not be the velocity
            if start is not None and q + 1 < n_gradients:
                _add(model.tensors, g, -eta * decay)
            total = _add(total, g) if total else g
            del g
        if start is not None:
            model.vector.copy_(start)
        if (scale := (eta if work and work.pseudo_gradient else 1.0) * decay) != 1:
            torch._foreach_mul_(total, scale)
        return total

    def _compute_adam_job(self, row: int, draw: int, decay: float) -> Tensors:
        """Return the result of a job that continues its worker's AdamW, with η times `decay`."""
        plan, work, model = self._task.plan, self._task.parts.work, self._model
        assert work is not None
        worker, eta = int(plan.worker[row]), work.local_stepsize
        if worker not in self._local_optimizers or plan.fresh[row]:
            beta1, beta2, epsilon, weight_decay = work.adam
            rule = Adam(beta1, beta2, epsilon, weight_decay=weight_decay, decoupled=True)
            tensors = self._task.params.tensors
            self._local_optimizers[worker] = TorchOptimizer(rule, model.tensors, tensors)
        start = [part.clone() for part in model.tensors]
        for q in range(plan.work[row]):
            if self._task.stop.is_set():
                raise Interrupted
            g = model.compute_gradient(worker, draw + q, self._key)
            if work.proximal:
                _add(g, list(torch._foreach_sub(model.tensors, start)), work.proximal)
            self._local_optimizers[worker].step(q, eta * decay, g)
            del g
        difference = list(torch._foreach_sub(start, model.tensors))
        torch._foreach_copy_(model.tensors, start)
        if not work.pseudo_gradient:
            torch._foreach_div_(difference, eta)
        return difference

    def _deliver(self, row: int, g: Tensors) -> None:
        """Encode and weight a job's result `g`, and add it to the sum that waits for its step."""
        plan, scale = self._task.plan, self._scales[row]
        for stage in self._stages:
            if isinstance(stage, Clip):
                norm = torch.linalg.vector_norm(torch.stack(torch._foreach_norm(g)))
                torch._foreach_mul_(g, (stage.threshold / norm).clamp_(max=1.0))
            elif isinstance(stage, PrivateMomentum):
                self._add_private_momentum(stage, row, g)
        place = self._row_steps[row], int(plan.entry[row])
        if scale and place in self._sums:
            _add(self._sums[place], g, scale)
        elif scale:
            self._sums[place] = g
            if scale != 1:
                torch._foreach_mul_(g, scale)

    def _add_private_momentum(self, stage: PrivateMomentum, row: int, g: Tensors) -> None:
        worker = int(self._task.plan.worker[row])
        if worker not in self._momenta or self._task.plan.fresh[row]:
            self._momenta[worker] = zeros_like(g)
        torch._foreach_mul_(momentum := self._momenta[worker], stage.momentum)
        _add(momentum, g)
        if stage.nesterov:
            _add(g, momentum, stage.momentum)
        else:
            torch._foreach_copy_(g, momentum)

    def _update_table(self, step: int, rows: range) -> None:
        """Change the entries of the gradient table and their sum; see `gradient_table`."""
        plan = self._task.plan
        for entry, (row, *_) in groupby(rows, lambda row: int(plan.entry[row])):
            if entry < 0:
                continue
            new = self._sums.pop((step, entry), None)
            if entry in self._table:
                old, weight = self._table.pop(entry)
                _add(self._table_sum, old, -weight)
                if plan.keeps[row]:
                    new = _add(old, new) if new else old
            if new:
                self._table[entry] = new, float(plan.weight[row])
                _add(self._table_sum, *self._table[entry])
        if step % self._task.params.refresh == 0:  # to bound the rounding error
            torch._foreach_zero_(self._table_sum)
            for held in self._table.values():
                _add(self._table_sum, *held)


def _add(total: Tensors, tensors: Tensors, weight: float = 1.0) -> Tensors:
    """Add `weight` times `tensors` to `total` in place, and return it."""
    torch._foreach_add_(total, tensors, alpha=weight)
    return total


def _compute_factors(
    task: ReplayTask, gamma: float, n_steps: int
) -> tuple[list[float], list[float]]:
    """Return the stepsize of each of the first `n_steps` steps, and the multiplier of each row."""
    plan, params, rounded = task.plan, deepcopy(task.params), np.dtype(task.dtype).type
    calls = make_python_calls(make_calls(None, task.parts), task.dtype)
    stepsizes, end = np.full(n_steps, gamma, task.dtype), plan.first_row[n_steps]
    for step in range(n_steps if params.schedules else 0):
        factor = calls.schedule(params.schedule, step, plan.step_times[step], plan.n_used[step])
        stepsizes[step] = np.float64(factor) * stepsizes[step]
    steps, is_used = get_row_steps(plan)[:end], plan.computes[:end] == USED
    is_direct = is_used & (plan.entry[:end] < 0)
    scales = np.where(is_direct, plan.weight[:end], is_used)
    for row in np.flatnonzero(is_used):
        arguments = params.stepsize, float(stepsizes[steps[row]]), steps[row] - plan.read_step[row]
        scales[row] *= calls.factor(*arguments)
        if calls.observe:
            calls.observe(*arguments)
    if params.corrects:  # by sample weights
        scales *= (shares := params.correction[plan.worker[:end]])
    if params.normalizes:
        sizes = is_direct * np.abs(plan.weight[:end])
        total, weighted = (np.bincount(steps, part)[steps] for part in (sizes, sizes * shares))
        scales *= np.where(is_direct & (weighted > 0), total / weighted, 1.0)
    return stepsizes.tolist(), scales.astype(rounded).tolist()
