"""A few results of the user's code, which its copy in another process must reproduce.

No pickle has the settings of libraries, or the other effects of running a file. An error of the
original counts as no difference, because the runs report it. Values may differ by the rounding of
their precision, as on another processor.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from typing import Any

import numba
import numpy as np
from threadpoolctl import threadpool_limits

from asgrad._base.copy_error import CopyError
from asgrad._base.instability import collect_instabilities
from asgrad.errors import describe_error
from asgrad.kernels import is_builtin
from asgrad.problems import CompiledProblem, Problem
from asgrad.training.copies.sent_modules import sends_modules

Key = tuple[Any, ...]
"""The first entry names a result in messages. The second is True to allow float32 rounding."""
Sample = dict[Key, np.ndarray]
Probes = Iterable[tuple[Key, Callable[[], Sequence[Any]]]]
_N_VALUES = 10_000  # the approximate number of entries that are sampled from a long vector


def is_fixed(problem: Problem) -> bool:
    """Return True if `problem` runs none of the user's code, so that its copies need no check."""
    return isinstance(problem, CompiledProblem) and is_builtin(type(problem))


def draw_model(
    problem: Problem, shift: float, rng: np.random.Generator, has_x0: bool = True
) -> np.ndarray:
    """Return a model at a relative distance of about `shift` from the initial one, or from 0."""
    x0 = np.asarray(problem.x0 if has_x0 else 0, problem.dtype)
    x = np.resize(shift * rng.random(_N_VALUES).astype(problem.dtype), problem.dim)
    x *= 0.1 + np.abs(x0)
    x += x0
    return x


def take_sample(probes: Probes) -> Sample:
    """Return the results of `probes` for the original objects, unless the check is off."""
    return _take(probes, {}) if sends_modules() else {}


def check_sample(sample: Sample, probes: Probes) -> None:
    """Raise `CopyError` unless `probes` reproduce `sample`."""
    errors: dict[Key, str] = {}
    taken = _take(probes, errors) if sample else {}
    for key, expected in sample.items():
        if key not in taken or not _is_close(taken[key], expected, is_single=key[1]):
            raise CopyError(f"{key[0]} differs in other processes{errors.get(key[:-1], '')}")


def _is_close(found: np.ndarray, expected: np.ndarray, is_single: bool) -> bool:
    with np.errstate(all="ignore"):
        is_single |= np.array_equal(expected, expected.astype(np.float32), equal_nan=True)
    scale = np.abs(expected[np.isfinite(expected)]).max(initial=0)
    tolerance = scale * (1e-4 if is_single else 1e-11)
    return found.shape == expected.shape and np.allclose(found, expected, 0, tolerance, True)


def _take(probes: Probes, errors: dict[Key, str]) -> Sample:
    """Return the results of `probes`, and leave the global random generators as they were."""
    sample: Sample = {}
    if not (listed := list(probes)):
        return sample
    with ExitStack() as stack, collect_instabilities(), np.errstate(all="ignore"):
        for library in (libraries := _list_threaded_libraries()):
            stack.callback(library.set_num_threads, library.get_num_threads())
            library.set_num_threads(1)
        stack.enter_context(threadpool_limits(1))
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002
        if torch := sys.modules.get("torch"):
            stack.callback(torch.set_rng_state, torch.get_rng_state())
        for key, compute in listed:
            try:
                for index, result in enumerate(compute()):
                    values = np.ravel(np.asarray(result))
                    kept = values[:: 1 + values.size // _N_VALUES].astype(np.float64)
                    sample[*key, index] = np.append(kept, np.abs(values).max(initial=0))
            except (Exception, SystemExit) as error:  # an import may parse the command line
                errors[key] = f" ({describe_error(error).rstrip('.')})"
    # A library that the probes themselves have started had no limit yet.
    return sample if libraries == _list_threaded_libraries() else _take(listed, errors)


def _list_threaded_libraries() -> list[Any]:
    """Return the running libraries whose threads `threadpoolctl` misses, such as PyTorch's MKL."""
    libraries: list[Any] = [torch] if (torch := sys.modules.get("torch")) else []
    with suppress(ValueError):  # no parallel kernel has run
        numba.threading_layer()
        libraries.append(numba)
    return libraries
