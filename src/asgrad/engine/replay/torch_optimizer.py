"""A recipe's optimizer as one of `torch.optim`, with asgrad's rules for weight decay."""

from __future__ import annotations

from itertools import accumulate

import numpy as np
import torch

from asgrad.methods.parts.optimizers import Adam, DelayedNesterov, HeavyBall, Nesterov, Optimizer
from asgrad.problems.torch.resident_model import Tensors, zeros_like

_FUSED_DEVICES = "cpu", "cuda", "mps", "xpu"


class TorchOptimizer:
    """Updates the tensors `model` in place. `decayed` is the result of `get_decayed_ranges`."""

    def __init__(self, rule: Optimizer, model: Tensors, decayed: np.ndarray):
        self._rule, self._model = rule, model
        self._decayed: list[int] = []
        self._optional: list[int] = []
        starts = np.array([0, *accumulate(part.numel() for part in model[:-1])])
        for start, stop, is_optional in decayed if rule.weight_decay else ():
            indices = np.flatnonzero((start <= starts) & (starts < stop)).tolist()
            (self._optional if is_optional else self._decayed).extend(indices)
        self._optimizer = self._make_optimizer()
        if isinstance(rule, DelayedNesterov):
            self._momentum, self._total = zeros_like(model), zeros_like(model)

    def _make_optimizer(self) -> torch.optim.Optimizer:
        rule, model = self._rule, self._model
        fused = model[0].device.type in _FUSED_DEVICES or None
        if not isinstance(rule, Adam):
            momentum = float(rule.momentum) if isinstance(rule, HeavyBall | Nesterov) else 0.0
            nesterov = isinstance(rule, Nesterov) and momentum > 0
            return torch.optim.SGD(model, momentum=momentum, nesterov=nesterov, foreach=True)
        shrunk: set[int] = set()
        if rule.decoupled:  # AdamW does it in the same pass
            shrunk, self._decayed = set(self._decayed), []
        groups = [
            {"params": tensors, "weight_decay": float(rule.weight_decay * decays)}
            for decays in (True, False)
            if (tensors := [part for i, part in enumerate(model) if (i in shrunk) == decays])
        ]
        betas = float(rule.momentum), float(rule.decay)
        return torch.optim.AdamW(groups, betas=betas, eps=float(rule.epsilon), fused=fused)

    def step(self, step: int, stepsize: float, direction: Tensors) -> None:
        """Take step number `step` along `direction`, which is overwritten."""
        self._decay(stepsize, direction)
        if isinstance(self._rule, DelayedNesterov):
            self._add_delayed_momentum(self._rule, step, direction)
        for group in self._optimizer.param_groups:
            group["lr"] = stepsize
        for part, gradient in zip(self._model, direction, strict=True):
            part.grad = gradient
        self._optimizer.step()
        for part in self._model:
            part.grad = None

    def _decay(self, stepsize: float, direction: Tensors) -> None:
        """Do what `apply_weight_decay` does, without reading a value from the device."""
        decay, is_decoupled = self._rule.weight_decay, self._rule.decoupled
        if tensors := [self._model[i] for i in self._decayed]:
            if is_decoupled:
                torch._foreach_mul_(tensors, 1 - stepsize * decay)
            else:
                torch._foreach_add_([direction[i] for i in self._decayed], tensors, alpha=decay)
        for i in self._optional:
            part = self._model[i]
            used_decay = decay * direction[i].any().to(part.dtype)
            if is_decoupled:
                part.mul_(1 - stepsize * used_decay)
            else:
                direction[i].addcmul_(part, used_decay)

    def _add_delayed_momentum(self, rule: DelayedNesterov, step: int, direction: Tensors) -> None:
        """Replace `direction` by the one along which plain SGD takes the step of `rule`."""
        share = rule.share
        torch._foreach_div_(direction, rule.every)
        torch._foreach_add_(self._total, direction)
        if (step + 1) % rule.every == 0:
            share += 1 - share * rule.every
            torch._foreach_mul_(self._momentum, rule.momentum)
            torch._foreach_add_(self._momentum, self._total)
            torch._foreach_zero_(self._total)
        if share:
            torch._foreach_add_(direction, self._momentum, alpha=share * rule.momentum)
