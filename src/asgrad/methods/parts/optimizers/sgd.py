# mypy: allow-untyped-defs
"""Plain SGD and SGD with momentum."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._base.defaults import DefaultFloat, HasDefaults, track_defaults
from asgrad.errors import check_decay
from asgrad.kernels import inlined
from asgrad.kernels.simd import (
    SIMD_WIDTH,
    add_product,
    load,
    multiply,
    round_like,
    store,
    subtract,
    to_float64,
)
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.optimizers.base import Optimizer, check_weight_decay, momentum_gain


@inlined
def _sgd(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Set x_new = x − γ d, with one stepsize γ per column."""
    d, old, new = flattened(direction), flattened(x), flattened(x_new)
    # Explicit vectors, because LLVM falls back to scalar code if x_new is x.
    for start in range(0, x.size, stepsizes.size):
        end = min(start + stepsizes.size, x.size)
        vector_end = end - (end - start) % SIMD_WIDTH
        for i in range(start, vector_end, SIMD_WIDTH):
            store(new, i, subtract(load(old, i), multiply(load(stepsizes, i - start), load(d, i))))
        for i in range(vector_end, end):
            new[i] = old[i] - stepsizes[i - start] * d[i]


@inlined
def _with_momentum(momentum, looks_ahead, x, stepsize, d, m):
    """Return the updated momentum buffer and model, for scalars or SIMD vectors.

    m ← β m + d, with β = `momentum` and γ = `stepsize`. The new model is x − γ m, or Nesterov's
    x − γ (d + β m) if `looks_ahead`.
    """
    m = round_like(add_product(to_float64(d), momentum, to_float64(m)), d)
    if looks_ahead:
        ahead = add_product(to_float64(d), momentum, to_float64(m))
        return m, round_like(subtract(to_float64(x), multiply(to_float64(stepsize), ahead)), x)
    return m, subtract(x, multiply(stepsize, m))


@inlined
def _momentum(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Take a heavy-ball or Nesterov step in one pass."""
    momentum, looks_ahead, size, tile = parameters[0], parameters[1] != 0, x.size, stepsizes.size
    d, m = flattened(direction), flattened(memory[0])
    old, new = flattened(x), flattened(x_new)
    for start in range(0, size, tile):
        end = min(start + tile, size)
        vector_end = end - (end - start) % SIMD_WIDTH
        for i in range(start, vector_end, SIMD_WIDTH):
            vectors = load(old, i), load(stepsizes, i - start), load(d, i), load(m, i)
            new_m, new_x = _with_momentum(momentum, looks_ahead, *vectors)
            store(m, i, new_m)
            store(new, i, new_x)
        for i in range(vector_end, end):
            scalars = old[i], stepsizes[i - start], d[i], m[i]
            m[i], new[i] = _with_momentum(momentum, looks_ahead, *scalars)


@dataclass(frozen=True)
class SGD(Optimizer):
    """Plain SGD moves the model against the step's direction, x_{s+1} = x_s − γ d_s.

    Examples
    --------
    The direction is 1 + x/2, so the steps shrink as x moves from 0 toward −2.

    >>> import asgrad as ag
    >>> optimizer = ag.optimizers.SGD(weight_decay=0.5)  # or "sgd:weight_decay=0.5"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.simulate(("sync", optimizer), "fixed", n_workers=1, steps=3)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1.0, 0.5, 0.25]

    Parameters
    ----------
    weight_decay : float >= 0
        Weight decay λ, which changes the direction to d + λ x.
    decoupled : bool
        Instead, multiply x by (1 − γ λ) before the step.
    weight_decay_on : "all" or "matrices"
        Parameters to decay; "matrices" excludes biases and normalization scales.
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
    def total_gain(self) -> float:
        """The total weight of a gradient over all steps: 1, or NaN with weight decay."""
        return momentum_gain(self, 0.0)

    def parameters(self) -> np.ndarray:
        """Return a placeholder array; the kernel has no parameters."""
        return np.zeros(1)


@track_defaults("momentum")
@dataclass(frozen=True)
class _WithMomentum(Optimizer, HasDefaults):
    """Base class of optimizers with a momentum buffer m_{s+1} = β m_s + d_s, m_0 = 0."""

    momentum: float = DefaultFloat(0.9)
    weight_decay: float = 0.0
    decoupled: bool = False
    weight_decay_on: str = "all"

    kernel: ClassVar = _momentum
    looks_ahead: ClassVar[bool] = False

    def __post_init__(self) -> None:
        check_decay(type(self).__name__, "momentum", self.momentum)
        check_weight_decay(self)

    @property
    def total_gain(self) -> float:
        """Total weight of a direction over all steps: 1/(1 − β), or NaN with weight decay."""
        return momentum_gain(self, self.momentum)

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: β, and 1 for Nesterov momentum or 0 for heavy ball."""
        return np.array([self.momentum, self.looks_ahead], np.float64)

    def n_blocks(self) -> int:
        """Return 1: the only model-sized state is the momentum buffer."""
        return 1


@dataclass(frozen=True)
class HeavyBall(_WithMomentum):
    """Heavy-ball (Polyak) momentum steps along an exponentially weighted sum of directions.

    m_{s+1} = β m_s + d_s and x_{s+1} = x_s − γ m_{s+1}, with m_0 = 0.

    Examples
    --------
    With the constant gradient 1, the momentum grows as m ← m/2 + 1.

    >>> import asgrad as ag
    >>> optimizer = ag.optimizers.HeavyBall(momentum=0.5)  # or "heavy-ball:momentum=0.5"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.simulate(("sync", optimizer), "fixed", n_workers=1, steps=3)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1.0, 1.5, 1.75]

    Parameters
    ----------
    momentum : float in [0, 1)
        Momentum coefficient β.
    weight_decay : float >= 0
        Weight decay λ, which changes the direction to d + λ x.
    decoupled : bool
        Instead, multiply x by (1 − γ λ) before the step, bypassing the momentum.
    weight_decay_on : "all" or "matrices"
        Parameters to decay; "matrices" excludes biases and normalization scales.

    References
    ----------
    Polyak 1964. Deviations: none.
    """

    name: ClassVar[str] = "heavy-ball"
    reference: ClassVar[str] = "Polyak 1964"


@dataclass(frozen=True)
class Nesterov(_WithMomentum):
    """Nesterov momentum steps along the current direction plus the updated momentum.

    m_{s+1} = β m_s + d_s and x_{s+1} = x_s − γ (d_s + β m_{s+1}), with m_0 = 0. Of Nesterov's two
    sequences, x is the look-ahead point, at which workers compute gradients.

    Examples
    --------
    With the constant gradient 1, the momentum m is 1, 1.5 and 1.75, and each step is 1 + m/2.

    >>> import asgrad as ag
    >>> optimizer = ag.optimizers.Nesterov(momentum=0.5)  # or "nesterov:momentum=0.5"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.simulate(("sync", optimizer), "fixed", n_workers=1, steps=3)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1.5, 1.75, 1.875]

    Parameters
    ----------
    momentum : float in [0, 1)
        Momentum coefficient β.
    weight_decay : float >= 0
        Weight decay λ, which changes the direction to d + λ x.
    decoupled : bool
        Instead, multiply x by (1 − γ λ) before the step, bypassing the momentum.
    weight_decay_on : "all" or "matrices"
        Parameters to decay; "matrices" excludes biases and normalization scales.

    References
    ----------
    Nesterov 1983, in the form used by Sutskever et al. 2013 and PyTorch. Deviations: β is constant.
    """

    name: ClassVar[str] = "nesterov"
    reference: ClassVar[str] = "Nesterov 1983"
    looks_ahead: ClassVar[bool] = True


def has_momentum(optimizer: Optimizer) -> bool:
    """Return True for the built-in heavy-ball and Nesterov optimizers without weight decay."""
    return type(optimizer) in (HeavyBall, Nesterov) and optimizer.weight_decay == 0
