"""Modules for threads that share the model, and what they bear of that; needs the extra `torch`."""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from asgrad.kernels.vectors import aligned_zeros
from asgrad.problems.base import NeededRange
from asgrad.problems.torch.batch import get_tensors
from asgrad.problems.torch.vectorized import VectorizedProblem


def adapt_to_threads(problem: VectorizedProblem, places: Sequence[np.ndarray], needed: NeededRange | None) -> VectorizedProblem:
    """Return what `Problem.for_threads` does.

    Each way is tried against a plain gradient, at a model without zeros: those hide layers.
    """
    tried = [aligned_zeros(problem.dim, places[0].dtype) for _ in range(2)]
    tried[0][:] = places[0]
    tried[1][:] = 0.9 * places[0] + np.random.default_rng(0).uniform(0, 0.02, problem.dim)
    lies = in_part = False
    with suppress(Exception):  # what fails on some rows costs their jobs
        plain = _with(problem).gradient(tried[1].copy(), 0)
        lies = problem.device.type == "cpu" and _may_lie(problem, tried, plain)
        # All tensors, but by name: layers that are computed again would be left out, or refuse.
        by_name = _with(problem, needed=lambda worker, draw: (0, problem.dim + 1))
        # Of a layer that was skipped, by chance or for these rows, the trial says nothing.
        ends = np.cumsum([math.prod(shape) for shape in problem.shapes])[:-1]
        is_telling = all(part.any() or not part.size for part in np.split(plain, ends))
        in_part = (
            needed is not None
            and is_telling
            and np.allclose(by_name.gradient(tried[1], 0), plain, atol=0)
        )
    return _with(problem, places if lies else (), needed if in_part else None)


def _with(
    problem: VectorizedProblem, places: Sequence[np.ndarray] = (), needed: NeededRange | None = None
) -> VectorizedProblem:
    """Return a copy, with modules of its own."""
    made = copy.copy(problem)
    made._module, made._needed = problem._module.with_shared_models(places), needed
    return made


def _may_lie(problem: VectorizedProblem, tried: list[np.ndarray], plain: np.ndarray) -> bool:
    """Say whether a module follows its parameters from one array to another, as one that keeps
    views of them does not; and never writes to them, as one that clips them does."""
    lying = _with(problem, tried)
    with suppress(Exception):
        with _Writes(tried[0]) as writes:
            lying.gradient(tried[0], 0)
        return not writes.seen and np.array_equal(lying.gradient(tried[1], 0), plain)
    return False


class _Writes(TorchDispatchMode):  # type: ignore[misc]
    """Notices operations that write to an array, be it what stands there already."""

    def __init__(self, array: np.ndarray):
        super().__init__()
        self._address, self.seen = array.ctypes.data, False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Look at an operation, and do it."""
        known = func._schema.arguments
        given = dict(zip((one.name for one in known), args, strict=False)) | (kwargs or {})
        written = get_tensors([given.get(one.name) for one in known if one.is_write])
        dense = (part for part in written if part.layout == torch.strided)
        self.seen |= any(part.untyped_storage().data_ptr() == self._address for part in dense)
        return func(*args, **(kwargs or {}))
