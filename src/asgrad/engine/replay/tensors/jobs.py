"""The jobs of a replay on tensors: what `add_up_gradients` computes on arrays."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from asgrad.engine.replay.batching import Interrupted, ReplayTask
from asgrad.engine.replay.tensors.optimizers import take_adamw_step
from asgrad.methods.parts.work.local_options import get_local_options, keeps_moments
from asgrad.problems.torch.resident_model import ResidentModel, Tensors


@dataclass
class _Moments:
    """The state of a worker's local AdamW."""

    first: Tensors
    second: Tensors
    n_steps: int = 0


class Jobs:
    """Computes the jobs of `task` on `model`, with the gradient stream `key`."""

    def __init__(self, task: ReplayTask, model: ResidentModel, key: int):
        self._task, self._model, self._key = task, model, key
        self._work = work = task.parts.work
        offset, self._decay, self._momentum, self._weight_decay = get_local_options(work)
        self._offset = int(offset)
        self._is_plain = work is None or work.sums_gradients
        self._moments: dict[int, _Moments] = {}

    def collect(self, row: int, x: Tensor, out: Tensor) -> None:
        """Write to `out` the result of the job in a row of the plan, which starts at `x`."""
        self._compute(self._model, row, x.view(-1), out.view(-1))

    def compute_gradient(self, x: Tensor, worker: int, draw: int) -> Tensor:
        """Return one stochastic gradient at any model `x`, of shape (dim,)."""
        self._model.load(x)
        out = torch.empty_like(x)
        self._model.write_gradient(worker, draw, self._key, out)
        return out

    def _compute(self, model: ResidentModel, row: int, x: Tensor, out: Tensor) -> None:
        """Compute a row's job on `model`; `x` and `out` have shape (dim,)."""
        plan, work = self._task.plan, self._work
        worker, first = plan.worker.item(row), plan.draw.item(row) + self._offset
        draws = range(first, first + plan.work.item(row))
        if self._is_plain and len(draws) == 1:
            model.read(x)
            model.write_gradient(worker, first, self._key, out)
            return
        decay = self._decay ** plan.read_step.item(row)
        eta = work.local_stepsize if work else 0.0
        scale = (eta if work and work.pseudo_gradient else 1.0) * decay
        if work and work.adam:
            if plan.fresh[row]:
                self._moments.pop(worker, None)
            self._take_adam_steps(model, worker, draws, eta * decay, x, out)
            scale /= eta * decay or 1.0
        else:
            self._take_sgd_steps(model, worker, draws, eta * decay, x, out)
        if scale != 1:
            out.mul_(scale)

    def _differentiate(self, model: ResidentModel, worker: int, draw: int) -> Tensors:
        if self._task.stop.is_set():
            raise Interrupted
        return model.compute_gradient(worker, draw, self._key)

    def _take_sgd_steps(
        self, model: ResidentModel, worker: int, draws: range, eta: float, x: Tensor, out: Tensor
    ) -> None:
        """Write the sum of the directions of local SGD to `out`."""
        moves = bool(eta) and len(draws) > 1
        (model.load if moves else model.read)(x)
        y, total = model.pieces if moves else model.split(x), model.split(out)
        proximal = self._work.proximal * eta if self._work else 0.0
        velocity = model.split(torch.zeros_like(out)) if self._momentum else []
        for draw in draws:
            g = self._differentiate(model, worker, draw)
            if proximal and draw > draws[0]:
                torch._foreach_add_(g, total, alpha=-proximal)
            if self._weight_decay:
                torch._foreach_add_(g, model.mask_unused(y, g), alpha=self._weight_decay)
            if velocity:
                torch._foreach_mul_(velocity, self._momentum)
                torch._foreach_add_(velocity, g)
                g = velocity
            if moves and draw < draws[-1]:
                torch._foreach_add_(y, g, alpha=-eta)
            (torch._foreach_add_ if draw > draws[0] else torch._foreach_copy_)(total, g)
            del g

    def _take_adam_steps(
        self, model: ResidentModel, worker: int, draws: range, eta: float, x: Tensor, out: Tensor
    ) -> None:
        """Write x − y to `out`, where y ends the local AdamW steps; if η = 0, its limit over η."""
        work = self._work
        assert work is not None
        model.load(x)
        y, start, weight_decay = model.pieces, model.split(x), float(work.adam[3])
        moments = self._moments.get(worker)
        if moments is None:
            first, second = (model.split(torch.zeros_like(out)) for _ in range(2))
            moments = _Moments(first, second)
        if keeps_moments(work):
            self._moments[worker] = moments
        moved, rate = (y, eta) if eta else (model.split(out.zero_()), -1.0)
        is_fused = bool(eta) and not model.optional
        options = *map(float, work.adam[:3]), weight_decay * is_fused
        for draw in draws:
            g = self._differentiate(model, worker, draw)
            if work.proximal:
                torch._foreach_add_(g, torch._foreach_sub(y, start), alpha=work.proximal)
            if weight_decay and not is_fused:
                torch._foreach_add_(moved, model.mask_unused(y, g), alpha=-rate * weight_decay)
            moments.n_steps += 1
            take_adamw_step(moved, g, moments.first, moments.second, rate, moments.n_steps, options)
            del g
        if eta:
            torch.sub(x, model.vector, out=out)
