"""Base class of server-side optimizers, and weight decay helpers."""

from __future__ import annotations

import math
from abc import abstractmethod
from typing import Any, ClassVar

import numpy as np
from numba import types

from asgrad._base.component import Component
from asgrad.errors import AsgradError, check_choice, check_flag, check_positive
from asgrad.kernels import HasKernel

_ALL, _MATRICES = "all", "matrices"


def optimizer_type(f: Any) -> Any:
    """Return the signature of an optimizer's kernel for Numba float type `f`."""
    block = types.Array(f, 2, "C")
    lanes = types.Array(f, 1, "C")
    memory = types.Array(f, 3, "C")
    return types.void(
        types.float64[::1], lanes, types.int64, types.int64, block, memory, block, block
    )


class Optimizer(HasKernel, Component):
    """Base class of rules that compute x_{s+1} from x_s, the stepsize and the direction d_s.

    kernel(parameters, stepsizes, step, delay, direction, memory, x, x_new) takes one step:

    - parameters: float64 array returned by `parameters`.
    - stepsizes: the lanes' stepsizes, tiled; stepsizes[lane] is γ. The array lines up with
      consecutive tiles of a flattened block, so LLVM can vectorize even with few lanes.
    - step: zero-based index s of the step.
    - delay: largest delay among the gradients that this step uses first; 0 if there are none.
    - direction: the weighted sum of gradients, shape (dim, n_lanes). Read-only.
    - memory: the optimizer's state, shape (n_blocks, dim, n_lanes).
    - x, x_new: the current model and the output, shape (dim, n_lanes). They may be one array.

    A user-defined kernel is rejected if it writes to a read-only array or is not deterministic.

    Examples
    --------
    This optimizer projects each step onto x >= 0.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> class Projected(ag.optimizers.Optimizer):
    ...     def parameters(self):
    ...         return []
    ...
    ...     @staticmethod
    ...     def kernel(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    ...         for i in range(x.shape[0]):
    ...             for lane in range(x.shape[1]):
    ...                 x_new[i, lane] = max(0.0, x[i, lane] - stepsizes[lane] * direction[i, lane])
    >>> g = np.array([3.0, -4.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=1)
    >>> trace = ag.simulate(("sync", Projected()), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()
    [0.0, 4.0]
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    weight_decay: float = 0.0
    """Weight decay λ, which adds λ x to the step's direction.

    The engine applies it before the kernel, so any optimizer can offer it as a parameter.
    """
    decoupled: bool = False
    """Whether weight decay is instead applied as x ← (1 − γ λ) x, as in AdamW."""
    weight_decay_on: str = _ALL
    """Parameters to decay: "all", or "matrices" for tensors with at least two dimensions."""
    typical_stepsize: ClassVar[float | None] = None
    """Center of the default stepsize grid, if good stepsizes do not scale with 1/L."""

    @property
    def total_gain(self) -> float:
        """The total distance that one step's direction d moves the model, in units of γ d.

        Momentum makes it larger than 1. It is NaN if the distance depends on more than d.
        """
        return float("nan")

    def ranges_decayed(self, dim: int, shapes: tuple[tuple[int, ...], ...]) -> np.ndarray:
        """Return the index ranges of the model to which weight decay applies.

        Parameters
        ----------
        dim : int
            Number of model parameters.
        shapes : tuple of tuples of int
            Shapes of the model's tensors; empty if the model is a single vector.

        Returns
        -------
        ndarray of int64, shape (n_ranges, 2)
            Start and stop of each range.
        """
        if self.weight_decay_on == _ALL:
            return np.array([[0, dim]], np.int64)
        if not shapes:
            raise AsgradError(
                f"{type(self).__name__}: weight_decay_on={_MATRICES} requires a model with "
                "tensor shapes, got a single vector; omit weight_decay_on."
            )
        ends = np.cumsum([math.prod(shape) for shape in shapes], dtype=np.int64)
        is_matrix = np.array([len(shape) > 1 for shape in shapes])
        return np.stack([ends - [math.prod(shape) for shape in shapes], ends], axis=1)[is_matrix]

    @abstractmethod
    def parameters(self) -> np.ndarray:
        """Return the hyperparameters as the float64 array that the optimizer's kernel receives."""

    def parameters_for(self, dim: int, shapes: tuple[tuple[int, ...], ...]) -> np.ndarray:
        """Return the kernel's array; override this if it depends on the model's layout.

        Parameters
        ----------
        dim : int
            Number of model parameters.
        shapes : tuple of tuples of int
            Shapes of the model's tensors; empty if the model is a single vector.
        """
        return self.parameters()

    def for_workers(self, n_workers: int) -> Optimizer:
        """Return this optimizer configured for `n_workers` workers, or raise if it does not fit."""
        return self

    def n_blocks(self) -> int:
        """Return the number of model-sized state vectors, such as momentum buffers."""
        return 0

    def count_blocks(self, dim: int) -> int:
        """Return the number of model-sized state vectors; override this if it depends on `dim`."""
        return self.n_blocks()


def momentum_gain(optimizer: Optimizer, momentum: float) -> float:
    """Return a gradient's total weight under `momentum` β, 1/(1 − β); NaN with weight decay."""
    return 1.0 / (1.0 - momentum) if optimizer.weight_decay == 0 else float("nan")


def check_weight_decay(optimizer: Optimizer) -> None:
    """Validate an optimizer's `weight_decay`, `decoupled` and `weight_decay_on`."""
    caller = type(optimizer).__name__
    check_positive(caller, "weight_decay", optimizer.weight_decay, zero=True)
    check_flag(caller, "decoupled", optimizer.decoupled)
    check_choice("weight_decay_on", optimizer.weight_decay_on, (_ALL, _MATRICES))
