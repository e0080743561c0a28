"""Plain SGD and SGD with momentum."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_decay
from asgrad.kernels import inlined
from asgrad.kernels.simd import SIMD_WIDTH, load, minus, plus_product, round_like, store, times, to_float64
from asgrad.kernels.vectors import flattened
from asgrad.optimizers.base import Optimizer, check_weight_decay, momentum_gain


@inlined
def _sgd(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """x_new = x − γ d, lane by lane."""
    flat_d, flat_x, flat_new = flattened(direction), flattened(x), flattened(x_new)
    for start in range(0, flat_x.size, stepsizes.size):
        run_d, run_x, run_new = flat_d[start:], flat_x[start:], flat_new[start:]
        for i in range(min(stepsizes.size, run_x.size)):
            run_new[i] = run_x[i] - stepsizes[i] * run_d[i]


@inlined
def with_momentum(momentum, looks_ahead, x, stepsize, d, m):
    """Return m ← β m + d, and x − γ m or Nesterov's x − γ (d + β m); of eight numbers, or one."""
    m = round_like(plus_product(to_float64(d), momentum, to_float64(m)), d)
    if looks_ahead:
        ahead = plus_product(to_float64(d), momentum, to_float64(m))
        return m, round_like(minus(to_float64(x), times(to_float64(stepsize), ahead)), x)
    return m, minus(x, times(stepsize, m))


@inlined
def _momentum(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """The step of either kind of momentum, in one pass."""
    momentum, looks_ahead, size, run = parameters[0], parameters[1] != 0, x.size, stepsizes.size
    d, m = flattened(direction), flattened(memory[0])
    old, new = flattened(x), flattened(x_new)
    for start in range(0, size, run):
        end = min(start + run, size)
        whole = end - (end - start) % SIMD_WIDTH
        for i in range(start, whole, SIMD_WIDTH):
            given = load(old, i), load(stepsizes, i - start), load(d, i), load(m, i)
            remembered, moved = with_momentum(momentum, looks_ahead, *given)
            store(m, i, remembered)
            store(new, i, moved)
        for i in range(whole, end):
            last = old[i], stepsizes[i - start], d[i], m[i]
            m[i], new[i] = with_momentum(momentum, looks_ahead, *last)


@dataclass(frozen=True)
class SGD(Optimizer):
    """x_{s+1} = x_s − γ d_s.

    Parameters
    ----------
    weight_decay : float >= 0
        λ: the direction becomes d + λ x.
    decoupled : bool
        Whether x shrinks by (1 − γ λ) before the step instead, which momentum does not see.
    weight_decay_on : "all" or "matrices"
        What λ is for; with "matrices" biases and the scales of normalisation are left alone.
    """

    weight_decay: float = 0.0
    decoupled: bool = False
    weight_decay_on: str = "all"

    name: ClassVar[str] = "sgd"
    reference: ClassVar[str] = "textbook rule"
    kernel: ClassVar = _sgd

    def __post_init__(self) -> None:
        check_weight_decay(self)

    @property
    def reach(self) -> float:
        """Return how far a direction has moved the model in the end."""
        return momentum_gain(self, 0.0)

    def parameters(self) -> np.ndarray:
        """Return nothing: the kernel reads no parameter."""
        return np.zeros(1)


@dataclass(frozen=True)
class _WithMomentum(Optimizer):
    """What remembers m_{s+1} = β m_s + d_s, m_0 = 0, and steps by it."""

    momentum: float = 0.9
    weight_decay: float = 0.0
    decoupled: bool = False
    weight_decay_on: str = "all"

    kernel: ClassVar = _momentum
    looks_ahead: ClassVar[bool] = False

    def __post_init__(self) -> None:
        check_decay(type(self).__name__, "momentum", self.momentum)
        check_weight_decay(self)

    @property
    def reach(self) -> float:
        """Return how far a direction has moved the model in the end."""
        return momentum_gain(self, self.momentum)

    def parameters(self) -> np.ndarray:
        """Return β, and 1 if the momentum is Nesterov's."""
        return np.array([self.momentum, self.looks_ahead], np.float64)

    def n_blocks(self) -> int:
        """Return 1: the momentum."""
        return 1


@dataclass(frozen=True)
class HeavyBall(_WithMomentum):
    """m_{s+1} = β m_s + d_s, x_{s+1} = x_s − γ m_{s+1}, m_0 = 0.

    Parameters
    ----------
    momentum : float in [0, 1)
        β.
    weight_decay : float >= 0
        λ: the direction becomes d + λ x.
    decoupled : bool
        Whether x shrinks by (1 − γ λ) before the step instead, which momentum does not see.
    weight_decay_on : "all" or "matrices"
        What λ is for; with "matrices" biases and the scales of normalisation are left alone.

    References
    ----------
    Polyak 1964. Deviations: none.
    """

    name: ClassVar[str] = "heavy-ball"
    reference: ClassVar[str] = "Polyak 1964"


@dataclass(frozen=True)
class Nesterov(_WithMomentum):
    """m_{s+1} = β m_s + d_s, x_{s+1} = x_s − γ (d_s + β m_{s+1}), m_0 = 0.

    Of Nesterov's two sequences x is the one ahead, where gradients are taken; workers read it.

    Parameters
    ----------
    momentum : float in [0, 1)
        β.
    weight_decay : float >= 0
        λ: the direction becomes d + λ x.
    decoupled : bool
        Whether x shrinks by (1 − γ λ) before the step instead, which momentum does not see.
    weight_decay_on : "all" or "matrices"
        What λ is for; with "matrices" biases and the scales of normalisation are left alone.

    References
    ----------
    Nesterov 1983, in the form that Sutskever et al. 2013 and PyTorch give it. Deviations: β is the
    same in every step.
    """

    name: ClassVar[str] = "nesterov"
    reference: ClassVar[str] = "Nesterov 1983"
    looks_ahead: ClassVar[bool] = True


def has_momentum(optimizer: Optimizer) -> bool:
    """Say whether an optimizer's step is `with_momentum`, and nothing else."""
    return type(optimizer) in (HeavyBall, Nesterov) and optimizer.weight_decay == 0
