"""The corrections' kernels on tensors, with the arguments that `Correction` describes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from torch import Tensor

from asgrad.methods.parts.corrections import DelayCompensation, Mixing, SampleWeights
from asgrad.methods.parts.corrections.delay_compensation import _EPSILON


def _compensate(
    parameters: np.ndarray, g: Tensor, x_read: Tensor, x: Tensor, delay: int, stepsizes: np.ndarray,
    worker: int, memory: Tensor,
) -> None:  # fmt: skip
    square = g.square()
    if len(memory):
        square /= (memory[0].lerp_(square, 1 - parameters.item(1)) + _EPSILON).sqrt_()
    g.addcmul_(square, x - x_read, value=parameters.item(0))


def _mix(parameters: np.ndarray, g: Tensor, x_read: Tensor, x: Tensor, *_: Any) -> None:
    g.mul_(parameters.item(0)).add_(x - x_read)


def _weigh(
    parameters: np.ndarray, g: Tensor, x_read: Tensor, x: Tensor, delay: int, stepsizes: np.ndarray,
    worker: int, memory: Tensor,
) -> None:  # fmt: skip
    g.mul_(parameters.item(worker))


RULES: dict[Any, Callable[..., None]] = {
    DelayCompensation.kernel: _compensate,
    Mixing.kernel: _mix,
    SampleWeights.kernel: _weigh,
}
