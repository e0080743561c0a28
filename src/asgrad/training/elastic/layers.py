"""Layer sizes and per-layer compute and communication times for simulated elastic scheduling."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from asgrad.errors import (
    AsgradError,
    as_number,
    check_integer,
    check_positive,
    safe_ndim,
    short_repr,
)
from asgrad.problems import Problem

Seconds = float | Sequence[float]
"""Seconds per layer, or a total that is divided among the layers in proportion to their sizes."""


@dataclass(frozen=True)
class Layers:
    """Partition of a model into layers, first to last, with compute and communication times.

    Parameters
    ----------
    sizes : int or sequence of int, optional
        Number of parameters in each layer, or the number of layers of nearly equal size. By default
        each tensor of the problem is a layer, one-dimensional tensors (biases) join the preceding
        layer, and a model that is a single vector is split into four layers.
    forward, backward : float or sequence of float >= 0
        Duration of the forward and backward pass in seconds, per layer or in total. A total is
        divided in proportion to the layer sizes.
    exchange : float or sequence of float >= 0
        Seconds to average a layer's gradient over the workers, per layer or in total, counted from
        when the slowest worker has computed it. Layers are exchanged one at a time.
    latency : float >= 0
        Seconds added to the exchange of each layer.
    bandwidth : float > 0
        Bytes per second. Each parameter takes 4 or 8 bytes, depending on the problem's dtype; the
        transfer time is added to the exchange.
    """

    sizes: int | Sequence[int] | None = None
    forward: Seconds = 1.0
    backward: Seconds = 2.0
    exchange: Seconds = 0.0
    latency: float = 0.0
    bandwidth: float = math.inf

    def __post_init__(self) -> None:
        for name in ("forward", "backward", "exchange"):
            object.__setattr__(self, name, _check_seconds(name, getattr(self, name)))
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
        """Return the layer boundaries in a problem's parameter vector.

        Parameters
        ----------
        problem : Problem
            Problem whose model is partitioned.

        Returns
        -------
        numpy.ndarray
            int64 of shape (n_layers + 1,): the offset of each layer, followed by `problem.dim`.
        """
        sizes: Any = self.sizes
        if sizes is None:
            sizes = _infer_layer_sizes(problem.shapes) or min(4, problem.dim)
        if isinstance(sizes, int):
            if sizes > problem.dim:
                raise AsgradError(
                    f"Layers: sizes must be at most the model's {problem.dim} parameters, got "
                    f"{sizes}."
                )
            sizes = [part.size for part in np.array_split(np.empty(problem.dim), sizes)]
        if sum(sizes) != problem.dim:
            raise AsgradError(
                f"Layers: sizes must add up to the model's {problem.dim} parameters, got "
                f"{sum(sizes)}."
            )
        return np.concatenate([[0], np.cumsum(sizes)])

    def seconds(self, sizes: np.ndarray, itemsize: int) -> tuple[np.ndarray, ...]:
        """Return the forward, backward and exchange time of each layer.

        Parameters
        ----------
        sizes : numpy.ndarray of shape (n_layers,)
            Number of parameters in each layer.
        itemsize : int
            Bytes per parameter.

        Returns
        -------
        forward, backward, exchange : numpy.ndarray of shape (n_layers,)
            Durations in seconds. `exchange` includes latency and transfer time.
        """
        forward, backward, exchange = (
            _expand_per_layer(name, getattr(self, name), sizes)
            for name in ("forward", "backward", "exchange")
        )
        return forward, backward, exchange + self.latency + sizes * itemsize / self.bandwidth


def _check_seconds(name: str, seconds: Any) -> Seconds:
    """Validate a duration option and return it as a float or a tuple of floats."""
    if safe_ndim(seconds) == 0:
        return check_positive("Layers", name, seconds, zero=True)
    if safe_ndim(seconds) > 1:
        raise AsgradError(
            f"Layers: {name} must hold one number per layer, got {short_repr(seconds)}."
        )
    return tuple(check_positive("Layers", name, value, zero=True) for value in seconds)


def _expand_per_layer(name: str, seconds: Seconds, sizes: np.ndarray) -> np.ndarray:
    """Return one duration per layer, dividing a total in proportion to the layer sizes."""
    if not isinstance(seconds, Sequence):
        return np.asarray(seconds * sizes / sizes.sum())
    if len(seconds) != sizes.size:
        raise AsgradError(
            f"Layers: {name} must hold one number for each of the {sizes.size} layers, got "
            f"{len(seconds)}."
        )
    return np.array(seconds)


def _infer_layer_sizes(shapes: Sequence[tuple[int, ...]]) -> list[int]:
    """Return layer sizes from tensor shapes; one-dimensional tensors join the preceding layer."""
    sizes: list[int] = []
    for shape in shapes:
        if sizes and len(shape) < 2:
            sizes[-1] += math.prod(shape)
        else:
            sizes.append(math.prod(shape))
    return sizes
