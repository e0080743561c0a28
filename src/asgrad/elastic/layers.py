"""Of which layers a model is made, and how long each takes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from asgrad.errors import AsgradError, as_number, check_integer, check_positive, safe_ndim, short_repr
from asgrad.problems import Problem

Seconds = float | Sequence[float]
"""Of each layer; one number is the time of all together, dealt out by how many numbers each has."""


@dataclass(frozen=True)
class Layers:
    """The layers of a model, first to last, and the seconds that they take.

    Parameters
    ----------
    sizes : int or sequence of int, optional
        How many numbers each layer has, or into how many of nearly equal size the model is cut. By
        default the problem's tensors are layers, those of one axis with the one before (a bias with
        its matrix), and a model that is one vector is cut into four.
    forward, backward : float or sequence of float >= 0
        Seconds of a pass, of each layer, or of all together.
    exchange : float or sequence of float >= 0
        Seconds until a layer's gradient is averaged over the workers, counted from when the last
        worker has it; one layer is under way at a time.
    latency : float >= 0
        Seconds that every layer's exchange takes in addition.
    bandwidth : float > 0
        Bytes a second: 8 or 4 for each number, as the problem computes, take time in addition.
    """

    sizes: int | Sequence[int] | None = None
    forward: Seconds = 1.0
    backward: Seconds = 2.0
    exchange: Seconds = 0.0
    latency: float = 0.0
    bandwidth: float = math.inf

    def __post_init__(self) -> None:
        for name in ("forward", "backward", "exchange"):
            object.__setattr__(self, name, _checked(name, getattr(self, name)))
        check_positive("Layers", "latency", self.latency, zero=True)
        object.__setattr__(self, "bandwidth", as_number("Layers", "bandwidth", self.bandwidth))
        if not self.bandwidth > 0:
            raise AsgradError(f"Layers: bandwidth must be > 0, got {self.bandwidth:g}.")
        if safe_ndim(self.sizes) == 0 and self.sizes is not None:
            sizes: Any = check_integer("Layers", "sizes", self.sizes, minimum=1)
            object.__setattr__(self, "sizes", sizes)
        elif self.sizes is not None:
            sizes = tuple(
                check_integer("Layers", "a size", size, minimum=1)
                for size in self.sizes  # type: ignore[union-attr]
            )
            object.__setattr__(self, "sizes", sizes)

    def bounds(self, problem: Problem) -> np.ndarray:
        """Return where layers begin in the problem's model, and its dimension, as int64."""
        sizes: Any = self.sizes
        if sizes is None:
            sizes = _tensors(problem.shapes) or min(4, problem.dim)
        if isinstance(sizes, int):
            if sizes > problem.dim:
                raise AsgradError(
                    f"Layers: sizes must be at most the model's {problem.dim} numbers, got {sizes}."
                )
            sizes = [part.size for part in np.array_split(np.empty(problem.dim), sizes)]
        if sum(sizes) != problem.dim:
            raise AsgradError(
                f"Layers: sizes must add up to the model's {problem.dim} numbers, got {sum(sizes)}."
            )
        return np.concatenate([[0], np.cumsum(sizes)])

    def seconds(self, sizes: np.ndarray, itemsize: int) -> tuple[np.ndarray, ...]:
        """Return the seconds of each layer, forward, backward, and exchanged."""
        forward, backward, exchange = (
            _of_each(name, getattr(self, name), sizes)
            for name in ("forward", "backward", "exchange")
        )
        return forward, backward, exchange + self.latency + sizes * itemsize / self.bandwidth


def _checked(name: str, seconds: Any) -> Seconds:
    """Return seconds as a number or a tuple."""
    if safe_ndim(seconds) == 0:
        return check_positive("Layers", name, seconds, zero=True)
    if safe_ndim(seconds) > 1:
        raise AsgradError(f"Layers: {name} must hold one number a layer, got {short_repr(seconds)}.")
    return tuple(check_positive("Layers", name, each, zero=True) for each in seconds)


def _of_each(name: str, seconds: Any, sizes: np.ndarray) -> np.ndarray:
    """Return one number a layer."""
    if not isinstance(seconds, tuple):
        return np.asarray(seconds * sizes / sizes.sum())
    if len(seconds) != sizes.size:
        raise AsgradError(
            f"Layers: {name} must hold one number for each of the {sizes.size} layers, got "
            f"{len(seconds)}."
        )
    return np.array(seconds)


def _tensors(shapes: Sequence[tuple[int, ...]]) -> list[int]:
    """Return the sizes of layers: a tensor, and those of one axis that follow it."""
    sizes: list[int] = []
    for shape in shapes:
        if sizes and len(shape) < 2:
            sizes[-1] += math.prod(shape)
        else:
            sizes.append(math.prod(shape))
    return sizes
