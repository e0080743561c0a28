"""The optimizers' kernels on tensors, with the arguments that `Optimizer` describes."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from asgrad.kernels.blocks import copy_columns
from asgrad.methods.parts.optimizers import SGD, Adam, AMSGrad, DelayedNesterov, HeavyBall, Muon
from asgrad.methods.parts.optimizers.muon import _AUTHORS_EPSILON, _POLAR_EXPRESS, _SHAPES, _USUAL

Tensors = Sequence[Tensor]


def take_adamw_step(
    x: Tensors, d: Tensors, m: Tensors, v: Tensors, stepsize: float, n_steps: int,
    options: Sequence[float],
) -> None:  # fmt: skip
    """Take step number `n_steps` of AdamW in place, with the `options` (β₁, β₂, ε, λ).

    This is the fused kernel of `torch.optim.AdamW`. Its counter would have to be on the device, so
    the bias correction goes into the other arguments.
    """
    beta1, beta2, epsilon, weight_decay = options
    root = math.sqrt(1 - beta2**n_steps)
    factor = root / (1 - beta1**n_steps)
    torch._fused_adamw_(
        x, d, m, v, [], [_get_infinity(x[0].device)] * len(x), lr=stepsize * factor, beta1=beta1,
        beta2=beta2, weight_decay=weight_decay / factor, eps=epsilon * root, amsgrad=False,
        maximize=False,
    )  # fmt: skip


@cache
def _get_infinity(device: torch.device) -> Tensor:
    """Return the step count at which Adam's bias correction has vanished."""
    return torch.tensor(math.inf, dtype=torch.float32).to(device)


def _sgd(
    parameters: np.ndarray, stepsizes: np.ndarray, step: int, delay: int, d: Tensor, memory: Tensor,
    x: Tensor, x_new: Tensor,
) -> None:  # fmt: skip
    torch.sub(x, d, alpha=stepsizes.item(0), out=x_new)


def _momentum(
    parameters: np.ndarray, stepsizes: np.ndarray, step: int, delay: int, d: Tensor, memory: Tensor,
    x: Tensor, x_new: Tensor,
) -> None:  # fmt: skip
    (momentum, looks_ahead), m, stepsize = parameters[:2].tolist(), memory[0], stepsizes.item(0)
    torch.add(d, m, alpha=momentum, out=m)
    torch.sub(x, d if looks_ahead else m, alpha=stepsize, out=x_new)
    if looks_ahead:
        x_new.sub_(m, alpha=stepsize * momentum)


def _delayed_nesterov(
    parameters: np.ndarray, stepsizes: np.ndarray, step: int, delay: int, d: Tensor, memory: Tensor,
    x: Tensor, x_new: Tensor,
) -> None:  # fmt: skip
    (momentum, every, share), stepsize = parameters[:3].tolist(), stepsizes.item(0)
    m, total = memory[0], memory[1].add_(d)
    if (step + 1) % int(every) == 0:
        share += 1 - share * every
        m.mul_(momentum).add_(total, alpha=1 / every)
        total.zero_()
    torch.sub(x, d, alpha=stepsize / every, out=x_new)
    if share:
        x_new.sub_(m, alpha=stepsize * share * momentum)


def _adam(
    parameters: np.ndarray, stepsizes: np.ndarray, step: int, delay: int, d: Tensor, memory: Tensor,
    x: Tensor, x_new: Tensor,
) -> None:  # fmt: skip
    copy_columns(x_new, 0, x)
    options = *parameters[:3].tolist(), 0.0
    take_adamw_step([x_new], [d], [memory[0]], [memory[1]], stepsizes.item(0), step + 1, options)


def _amsgrad(
    parameters: np.ndarray, stepsizes: np.ndarray, step: int, delay: int, d: Tensor, memory: Tensor,
    x: Tensor, x_new: Tensor,
) -> None:  # fmt: skip
    beta1, beta2, epsilon, max_delay, divides, corrects_bias = parameters[:6].tolist()
    stepsize, m, v, largest = stepsizes.item(0), memory[0], memory[1], memory[2]
    if delay > max_delay:
        stepsize = stepsize / delay if divides else min(stepsize, 1 / delay)
    if corrects_bias:
        root = math.sqrt(1 - beta2 ** (step + 1))
        stepsize, epsilon = stepsize * root / (1 - beta1 ** (step + 1)), epsilon * root
    m.lerp_(d, 1 - beta1)
    torch.maximum(largest, v.mul_(beta2).addcmul_(d, d, value=1 - beta2), out=largest)
    torch.addcdiv(x, m, largest.sqrt().add_(epsilon), value=-stepsize, out=x_new)


def _muon(
    parameters: np.ndarray, stepsizes: np.ndarray, step: int, delay: int, d: Tensor, memory: Tensor,
    x: Tensor, x_new: Tensor,
) -> None:  # fmt: skip
    momentum, n_iterations, is_authors = parameters[:_SHAPES].tolist()
    update = torch.lerp(d, memory[0].lerp_(d, 1 - momentum), momentum, out=memory[1])
    shapes = parameters[_SHAPES:].astype(np.int64).reshape(-1, 3).tolist()
    segments = update.split([n_rows * n_columns for n_rows, n_columns, _ in shapes])
    for segment, (n_rows, n_columns, has_lmo) in zip(segments, shapes, strict=True):
        if has_lmo and len(segment):
            _orthogonalize(segment.view(n_rows, n_columns), int(n_iterations), bool(is_authors))
    torch.sub(x, update, alpha=stepsizes.item(0), out=x_new)


def _orthogonalize(matrix: Tensor, n_iterations: int, is_authors: bool) -> None:
    """Replace a matrix by its LMO; see `Muon`."""
    n_rows, n_columns = matrix.shape
    tall = matrix if n_rows >= n_columns else matrix.T
    # Without the largest magnitude, the squares of a decayed momentum would underflow.
    largest = tall.abs().max().clamp_(min=torch.finfo(tall.dtype).tiny)
    u = tall / largest
    norm = u.square().sum().sqrt_() + is_authors * _AUTHORS_EPSILON / largest
    u /= norm.where(norm != 0, 1.0)
    usual = [_USUAL] * (n_iterations if min(n_rows, n_columns) > 1 else 0)
    for a, b, c in _POLAR_EXPRESS[:n_iterations] if is_authors else usual:
        gram = u.T @ u
        u = u.addmm(u, gram.addmm(gram, gram, beta=b, alpha=c), beta=a)
    tall.copy_(u.mul_(math.sqrt(len(tall) / n_columns)) if is_authors else u)


RULES: dict[Any, Callable[..., None]] = {
    SGD.kernel: _sgd,
    HeavyBall.kernel: _momentum,
    DelayedNesterov.kernel: _delayed_nesterov,
    Adam.kernel: _adam,
    AMSGrad.kernel: _amsgrad,
    Muon.kernel: _muon,
}
