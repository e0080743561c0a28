"""What the server does with a direction."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import Any, ClassVar

import numpy as np
from numba import types

from asgrad.errors import AsgradError, check_choice, check_flag, check_positive
from asgrad.kernels import HasKernel

_ALL, _MATRICES = "all", "matrices"


def optimizer_type(f: Any) -> Any:
    """Return the signature of an optimizer's kernel for float type `f`; see `Optimizer`."""
    block = types.Array(f, 2, "C")
    lanes = types.Array(f, 1, "C")
    memory = types.Array(f, 3, "C")
    return types.void(
        types.float64[::1], lanes, types.int64, types.int64, block, memory, block, block
    )


class Optimizer(HasKernel, ABC):
    """A rule x_{s+1} = x_s + something(γ, d_s, memory).

    kernel(parameters, stepsizes, step, delay, direction, memory, x, x_new) writes x_{s+1} into
    `x_new`, which may be `x` itself; `direction` is only read. `delay` is the largest of the
    gradients that the step is the first to use, 0 where there are none. Blocks have shape
    (dim, n_lanes), the optimizer's own memory (n_blocks, dim, n_lanes). The stepsizes are those of
    the lanes, repeated: they fit a flat block, run after run, which lets LLVM vectorise over few
    lanes too.
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    weight_decay: float = 0.0
    """λ of d ← d + λ x. It is done around the kernel, for any optimizer that lets its user ask for
    it."""
    decoupled: bool = False
    """Whether instead x ← (1 − γ λ) x, before the kernel moves it: as in AdamW."""
    weight_decay_on: str = _ALL
    """Of which numbers that is: "all", or "matrices", tensors of two dimensions or more."""

    @property
    def reach(self) -> float:
        """How far a direction d has moved the model in the end, by what multiple of γ d; NaN where
        that depends on more than d."""
        return float("nan")

    def ranges_decayed(self, dim: int, shapes: tuple[tuple[int, ...], ...]) -> np.ndarray:
        """Return which numbers of a model decay: int64 of shape (n_ranges, 2), from where to where.

        Of `dim` numbers, in tensors of these shapes, if it has any.
        """
        if self.weight_decay_on == _ALL:
            return np.array([[0, dim]], np.int64)
        if not shapes:
            raise AsgradError(
                f"{type(self).__name__}: weight_decay_on={_MATRICES} needs a model of several "
                "tensors, got one that is a single vector; leave it out."
            )
        ends = np.cumsum([math.prod(shape) for shape in shapes], dtype=np.int64)
        several = np.array([len(shape) > 1 for shape in shapes])
        return np.stack([ends - [math.prod(shape) for shape in shapes], ends], axis=1)[several]

    @abstractmethod
    def parameters(self) -> np.ndarray:
        """Return what the kernel reads."""

    def n_blocks(self) -> int:
        """Return how many model-sized blocks the optimizer remembers."""
        return 0

    def n_blocks_of(self, dim: int) -> int:
        """Return the same for a model of `dim` numbers, where it goes by them."""
        return self.n_blocks()


def momentum_gain(optimizer: Optimizer, momentum: float) -> float:
    """Return 1 + β + β² + …, of an optimizer without weight decay."""
    return 1.0 / (1.0 - momentum) if optimizer.weight_decay == 0 else float("nan")


def check_weight_decay(optimizer: Optimizer) -> None:
    """Refuse a weight decay that is none."""
    owner = type(optimizer).__name__
    check_positive(owner, "weight_decay", optimizer.weight_decay, zero=True)
    check_flag(owner, "decoupled", optimizer.decoupled)
    check_choice("weight_decay_on", optimizer.weight_decay_on, (_ALL, _MATRICES))
