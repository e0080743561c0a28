"""A worker's side of `own_data`: a tensor h per parameter that is added to its gradient.

`asgrad.serving.server.own_data` states the rule. An entry of h stays zero while no worker changes
that value. Nothing here waits for a device, except when an update is sent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakSet

import numpy as np
import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from asgrad.serving.messages import Assignment, Correction, GradientSums
from asgrad.serving.worker.optimizer_tensors import are_adaptive
from asgrad.serving.worker.replica import Replica
from asgrad.serving.worker.step_statistics import StepStatistics
from asgrad.serving.worker.tensors import is_capturing

_MAX_UNSEEN_STEPS = 20
_MAX_UNSEEN_STEPS_WITH_OPTIMIZER = 200  # a loop may call Worker.step for each micro-batch


@dataclass
class _CorrectedGradient:
    """A gradient that contains h during an optimizer's step."""

    index: int
    parameter: torch.Tensor
    gradient: torch.Tensor
    is_fused: bool
    scale: torch.Tensor | None
    """The factor of h in the gradient, under a `GradScaler`."""
    scale_after_step: torch.Tensor | None
    version: int = 0

    @property
    def is_intact(self) -> bool:
        """Whether nothing has overwritten it. A fused kernel may count as a write, but is none."""
        return self.is_fused or self.gradient._version == self.version


class GradientCorrection:
    """Adds h to the gradients for the duration of each optimizer step, once the server asks for it.

    Until then it holds no tensors and no hooks.

    Parameters
    ----------
    replica : Replica
        The worker's model.

    Attributes
    ----------
    tensors : list of torch.Tensor
        h for each trainable parameter, on its device and in at least single precision.
    """

    def __init__(self, replica: Replica):
        self._replica = replica
        self.tensors: list[torch.Tensor] = []
        self._indices: dict[torch.Tensor, int] = {}
        """The position of each parameter and master weight in `tensors`."""
        self._statistics: StepStatistics | None = None
        self._hooks = _OptimizerHooks(self._before_step, self._after_step)
        self._corrected: list[_CorrectedGradient] = []
        self._factor: float | None = None
        """The factor of the last update, until the next model is loaded."""
        self._n_evaluations = 0
        self._n_unseen_steps = 0
        self._is_adaptive = True
        self._obstacle = ""

    def resize(self, n_tensors: int) -> None:
        """Correct the first `n_tensors` parameters. With 0, release all tensors and hooks."""
        if n_tensors != len(self.tensors):
            self._remove_from_gradients()
            self._hooks.remove()
            parameters = self._replica.list_parameters()[:n_tensors]
            self.tensors = [
                torch.zeros_like(p, dtype=torch.promote_types(p.dtype, torch.float32))
                for p in parameters
            ]
            self._statistics = StepStatistics(self.tensors) if n_tensors else None
        indices = self._replica.index_trained_tensors() if n_tensors else {}
        self._indices = {tensor: index for tensor, index in indices.items() if index < n_tensors}

    def observe(self, optimizer: Optimizer, is_nested: bool) -> None:
        """After a step of any optimizer, correct its later steps if it trains the model."""
        if self.tensors:
            self._hooks.attach(optimizer, is_nested, self._indices)

    def report(self, factor: float, n_steps: int) -> GradientSums | None:
        """Record the `factor` of an update of `n_steps`, and return the sums to send with it."""
        if self._statistics is None:
            return None
        self._factor = factor
        self._n_unseen_steps = 0 if self._statistics.has_news else self._n_unseen_steps + n_steps
        limit = _MAX_UNSEEN_STEPS_WITH_OPTIMIZER if self._replica.optimizers else _MAX_UNSEEN_STEPS
        if self._n_unseen_steps >= limit:
            self._obstacle = "its steps do not call a torch.optim.Optimizer with gradients"
        return GradientSums(self._statistics.read(), self._is_adaptive, self._obstacle)

    def load(self, assignment: Assignment, wire_format: str, keep_progress: bool) -> None:
        """Load a model as `Replica.load` does, and change h by the assignment's terms."""
        terms = assignment.correction
        self.resize(len(self._replica.list_parameters()) if terms else 0)
        if assignment.was_rejected:  # its change is not in the model, and may not be finite
            self._factor = None
        on_decoded = self._begin_change(terms) if terms else None
        self._factor = None
        self._replica.load(assignment, wire_format, keep_progress, on_decoded)

    def _begin_change(self, terms: Correction) -> Callable[[], None] | None:
        """Apply the terms that need the old model; return a function for those that need the new.

        The worker's lead over the server is Δ before the load, and Δ − X after it. So f Δ − s X is
        a sum of these two leads, and needs no further copy of the model.
        """
        gains = np.zeros(len(self.tensors)) if terms.gains is None else terms.gains
        for h, gain in zip(self.tensors, gains, strict=True):
            if gain:
                h.mul_(terms.retention)
            else:
                h.zero_()
        if self._factor is None or not gains.any():
            return None
        self._replica.add_lead(self.tensors, (gains * (self._factor - terms.pace)).tolist())
        return partial(self._replica.add_lead, self.tensors, (gains * terms.pace).tolist())

    def _before_step(
        self, skipped: set[int], optimizer: Optimizer, arguments: tuple, keywords: dict[str, Any]
    ) -> tuple[tuple, dict[str, Any]] | None:
        """Add h to the gradients, or let the step's closure do so after it has computed them."""
        if keywords.get("grad_scaler") is not None:
            self._obstacle = "its optimizer unscales the gradients itself"
        self._n_evaluations = 0
        if callable(closure := keywords.get("closure")):
            evaluate = partial(self._evaluate, closure, optimizer, skipped)
            return arguments, keywords | {"closure": evaluate}
        if len(arguments) > 1 and callable(arguments[1]):
            evaluate = partial(self._evaluate, arguments[1], optimizer, skipped)
            return (optimizer, evaluate, *arguments[2:]), keywords
        self._add_to_gradients(optimizer, skipped)
        return None

    @torch.compiler.disable
    def _evaluate(
        self, closure: Callable, optimizer: Optimizer, skipped: set[int], *args: Any, **kwargs: Any
    ) -> object:
        """Call a step's closure, and add h to the gradients that it leaves."""
        self._remove_from_gradients()
        loss = closure(*args, **kwargs)
        self._n_evaluations += 1
        if self._n_evaluations > 1:  # a line search needs the gradient of the loss that it sees
            self._obstacle = "its optimizer evaluates the loss several times per step"
        self._add_to_gradients(optimizer, skipped)
        return loss

    @torch.no_grad()
    def _add_to_gradients(self, optimizer: Optimizer, skipped: set[int]) -> None:
        """Add h to the optimizer's gradients, and sample them and the parameters."""
        self._remove_from_gradients()  # a step that raised, or that calls its base class's step
        if self._obstacle or self._statistics is None or is_capturing():
            return
        # A GradScaler sets these on a fused optimizer, which unscales the gradients or skips.
        scale = getattr(optimizer, "grad_scale", None)
        found_inf = getattr(optimizer, "found_inf", None)
        self._statistics.begin_step(scale, found_inf)
        self._is_adaptive &= are_adaptive([optimizer])
        for group in optimizer.param_groups:
            is_fused = bool(group.get("fused"))
            remaining = scale
            if is_fused and scale is not None and found_inf is not None:
                remaining = torch.where(found_inf.to(scale.device) > 0, scale, 1.0)
            for parameter in group["params"]:
                index = self._indices.get(parameter)
                gradient = None if index is None or index in skipped else parameter.grad
                if index is None or gradient is None:
                    continue
                if gradient.layout != torch.strided:
                    self._obstacle = "it has sparse gradients"
                    continue
                h = self.tensors[index] = self.tensors[index].to(gradient.device)
                self._statistics.sample(index, parameter, gradient, h)
                _add_scaled(gradient, h, scale, sign=1)
                entry = _CorrectedGradient(index, parameter, gradient, is_fused, scale, remaining)
                self._corrected.append(entry)
        for entry in self._corrected:  # views of one buffer share their counter
            entry.version = entry.gradient._version

    @torch.no_grad()
    def _after_step(self, *_: object) -> None:
        if self._corrected and self._statistics is not None:
            self._statistics.end_step([(c.index, c.parameter) for c in self._corrected])
        self._remove_from_gradients(has_stepped=True)

    @torch.no_grad()
    def _remove_from_gradients(self, has_stepped: bool = False) -> None:
        """Subtract h again, except from gradients that were overwritten in the meantime."""
        for entry in [entry for entry in self._corrected if entry.is_intact]:
            scale = entry.scale_after_step if has_stepped else entry.scale
            _add_scaled(entry.gradient, self.tensors[entry.index], scale, sign=-1)
        self._corrected = []


class _OptimizerHooks:
    """Hooks the innermost optimizer of each parameter, which sees the gradient that counts.

    An optimizer's first step shows whether it calls another one, and is not corrected.
    """

    def __init__(self, before: Callable[..., Any], after: Callable[..., None]):
        self._before = before
        self._after = after
        self._known: WeakSet[Optimizer] = WeakSet()
        self._handles: list[RemovableHandle] = []
        self._nested: list[Optimizer] = []
        """The optimizers that have stepped inside the step that is under way."""

    def attach(
        self, optimizer: Optimizer, is_nested: bool, indices: Mapping[torch.Tensor, int]
    ) -> None:
        """Hook an optimizer that has just stepped, unless it is known or trains something else."""
        if optimizer not in self._known and (own := _find_indices([optimizer], indices)):
            self._known.add(optimizer)
            skipped = _find_indices(self._nested, indices)
            if own - skipped:
                before = torch.compiler.disable(lambda *step: self._before(skipped, *step))
                after = torch.compiler.disable(lambda *step: self._after(*step))
                self._handles.append(optimizer.register_step_pre_hook(before))
                self._handles.append(optimizer.register_step_post_hook(after))
        self._nested = [*self._nested, optimizer] if is_nested else []

    def remove(self) -> None:
        """Remove all hooks."""
        while self._handles:
            self._handles.pop().remove()
        self._known.clear()


def _find_indices(optimizers: list[Optimizer], indices: Mapping[torch.Tensor, int]) -> set[int]:
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    return {indices[p] for group in groups for p in group["params"] if p in indices}


def _add_scaled(out: torch.Tensor, h: torch.Tensor, scale: torch.Tensor | None, sign: int) -> None:
    if scale is None:
        out.add_(h, alpha=sign)
    else:
        out.addcmul_(h, scale.to(out.device), value=sign)
