# mypy: allow-untyped-defs
"""The deprecated module `asgrad.transforms`, and the keywords that recipe parts replaced."""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, wraps
from typing import Any, ClassVar, TypeVar, cast

import numba
import numpy as np

from asgrad import encoders
from asgrad._compat.warn import warn_deprecated
from asgrad._utils.specs import label
from asgrad.corrections import Correction
from asgrad.errors import check_positive
from asgrad.kernels import inlined

__all__ = ["Clip", "Identity", "Transform"]

T = TypeVar("T", bound=Callable[..., Any])

_PART_KEYWORDS = ("method_stepsize", "transform", "optimizer")
_clip_encoder = encoders.Clip.kernel


@inlined
def _keep(parameters, g, x_read, x_now, worker, memory):
    """Leave the gradient unchanged."""


@inlined
def _clip(parameters, g, x_read, x_now, worker, memory):
    """Clip `g` with the kernel of `encoders.Clip`, which reads only its first two arguments."""
    _clip_encoder(parameters, g, worker, 0, 0, memory, memory)


class Transform(ABC):
    """A map that the server applies to each gradient. Use an encoder or a correction instead.

    ``kernel(parameters, g, x_read, x_now, worker, memory)`` modifies `g` in place.
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    kernel: ClassVar[Callable]

    @abstractmethod
    def parameters(self) -> np.ndarray:
        """Return the array that the kernel receives."""

    def n_blocks(self, n_workers: int) -> int:
        """Return the number of model-sized blocks in the kernel's `memory`."""
        return 0


@dataclass(frozen=True)
class Identity(Transform):
    """Leave the gradient unchanged."""

    name: ClassVar[str] = "identity"
    reference: ClassVar[str] = "none"
    kernel: ClassVar = _keep

    def parameters(self) -> np.ndarray:
        """Return a placeholder; the kernel has no parameters."""
        return np.zeros(1)


@dataclass(frozen=True)
class Clip(Transform):
    """Clip each gradient to the norm `threshold`, like `asgrad.encoders.Clip`."""

    threshold: float = 1.0

    name: ClassVar[str] = "clip"
    reference: ClassVar[str] = encoders.Clip.reference
    kernel: ClassVar = _clip

    def __post_init__(self) -> None:
        check_positive("Clip", "threshold", self.threshold)

    def parameters(self) -> np.ndarray:
        """Return the threshold."""
        return np.array([self.threshold])


def accepts_recipe_parts(function: T) -> T:
    """Wrap `replay` or `train` to move deprecated keywords such as `optimizer` into its recipe."""

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        given = {old: kwargs.pop(old) for old in _PART_KEYWORDS if old in kwargs}
        for old in given:
            warn_deprecated(f"{function.__name__}({old}=)", "a part of recipe=")
        values = [value for value in given.values() if value is not None]
        if not values:
            return function(*args, **kwargs)
        parts = tuple(part for value in values for part in _as_parts(value))
        if function.__name__ == "train" and len(args) > 1:
            return function(args[0], (args[1], *parts), *args[2:], **kwargs)
        key = "method" if "method" in kwargs else "recipe"
        kwargs[key] = parts if kwargs.get(key) is None else (kwargs[key], *parts)
        return function(*args, **kwargs)

    vars(wrapper)["__renamed_parameters__"] |= dict.fromkeys(_PART_KEYWORDS)
    return cast("T", wrapper)


def _as_parts(transform: object) -> tuple[object, ...]:
    """Return the recipe parts that are equivalent to a transform; pass anything else through."""
    if type(transform) is Identity:
        return ()
    if type(transform) is Clip:
        return (encoders.Clip(transform.threshold),)
    return (_as_correction(transform) if isinstance(transform, Transform) else transform,)


def _as_correction(transform: Transform) -> Correction:
    """Wrap a user-defined transform. Each needs a new class, because kernels belong to classes."""

    class TransformCorrection(Correction):
        # The prefix keeps a subclass of Clip from being read back as the built-in encoder.
        name = f"transform-{label(transform)}"
        kernel = _as_correction_kernel(type(transform).kernel)

        def parameters(self) -> np.ndarray:
            return transform.parameters()

        def n_blocks(self, n_workers: int) -> int:
            return transform.n_blocks(n_workers)

    return TransformCorrection()


@cache
def _as_correction_kernel(kernel: Callable) -> Callable:
    """Wrap the kernel of a deprecated `Transform` in the signature of a `Correction` kernel."""
    transform = inlined(kernel) if inspect.isfunction(kernel) else kernel

    # Plain Numba: this closes over a user's kernel, so it must not be cached with asgrad's sources.
    @numba.njit(nogil=True, error_model="numpy")
    def correct(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
        transform(parameters, g, x_read, x_now, worker, memory)

    return correct
