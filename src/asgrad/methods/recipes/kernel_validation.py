"""Validation of user-defined kernels before a run.

Compiled code does not check array bounds, so a wrong index silently corrupts other data. Each
user-defined kernel is therefore first run as plain Python on a small model.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numba import from_dtype

from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    check_flag,
    check_integer,
    check_type,
    describe_error,
    describe_error_line,
    pluralize,
    short_repr,
)
from asgrad.kernels import HasKernel, KernelPointer, is_builtin
from asgrad.kernels.refresh import refresh_kernels
from asgrad.methods.gossip import Gossip
from asgrad.methods.parts.corrections import Correction
from asgrad.methods.parts.encoders import Encoder
from asgrad.methods.parts.encoders.base import Shapes, encoder_type
from asgrad.methods.parts.optimizers import Optimizer
from asgrad.methods.parts.optimizers.base import check_weight_decay
from asgrad.methods.parts.schedules import Schedule
from asgrad.methods.parts.stepsizes import StatefulStepsize, Stepsize
from asgrad.methods.parts.stepsizes.base import get_observer

_MAX_DIM = 256  # larger models are shrunk, to keep the check at about a millisecond
_SHRUNK_AXIS = 2  # length of each tensor axis in a shrunk model
_EXTRA_BLOCKS = 8  # extra memory blocks tried when diagnosing an IndexError
_EXTRA_ELEMENTS = 1000  # extra parameters and scratch elements tried for the same reason
_UNWRITTEN = 1.2345e67  # sentinel that no kernel would write
_MIN_STEPSIZES = 64  # minimum length of the stepsize array that an optimizer receives


class ModelLayout(NamedTuple):
    """The model size, tensor shapes and number of workers with which a kernel is tested."""

    dim: int
    shapes: Shapes
    n_workers: int

    @property
    def small(self) -> ModelLayout:
        """A small model on which to test a kernel quickly, with as many tensors and axes."""
        if self.dim <= _MAX_DIM:
            return self
        shapes = tuple(tuple(min(size, _SHRUNK_AXIS) for size in shape) for shape in self.shapes)
        return ModelLayout(sum(map(math.prod, shapes)) or _MAX_DIM, shapes, self.n_workers)


class KernelBuffers(NamedTuple):
    """The parameter array and buffer sizes that a recipe component declares for its kernel."""

    parameters: np.ndarray
    n_blocks: int
    n_scratch: int
    length: int
    """The length of one block of the kernel's state, normally the model dimension."""


def check_user_part(part: HasKernel, model: ModelLayout) -> None:
    """Raise if a user-defined kernel indexes out of bounds or violates its base class's rules.

    The kernel of `part`, such as an encoder or optimizer, runs as plain Python for the first steps
    of a run on a shrunk `model`. Errors that occur only later, or only with a large model, are not
    detected.
    """
    if not part.is_user_defined:
        return
    _check_flags(part)
    refresh_kernels(type(part).kernel, getattr(type(part), "observe", None))
    shrunk = shrink_part(part, model)
    if shrunk is None:
        return
    part, buffers = shrunk
    small = model.small
    error = _find_index_error(part, buffers, small)
    if error is None:
        if violation := _find_violation(part, buffers, small):
            raise AsgradError(f"{type(part).__name__}: its kernel must {violation}.")
        return
    enlarged = buffers._replace(
        parameters=np.pad(buffers.parameters, (0, _EXTRA_ELEMENTS)),
        n_blocks=buffers.n_blocks + _EXTRA_BLOCKS,
        n_scratch=buffers.n_scratch + _EXTRA_ELEMENTS,
    )
    if small != model and (
        _find_index_error(part, buffers._replace(length=model.dim), small) is None
        or _find_index_error(part, enlarged, small) is not None
    ):
        return  # the index may be valid for the real model
    raise AsgradError(
        f"{type(part).__name__}: its kernel must stay within its arrays, but "
        f"{describe_error_line(error)}: {error}; {_suggest_fix(part, buffers, enlarged, small)}."
    )


def shrink_part(part: HasKernel, model: ModelLayout) -> tuple[HasKernel, KernelBuffers] | None:
    """Return `part` configured for `model.small`, and its buffers; None if it does not allow it."""
    fitted = _fit_part(part, model)
    try:
        buffers = _query_buffers(fitted, model)
    except Exception:
        if isinstance(part, Stepsize):  # it may reject the placeholder run constants used here
            return None
        raise
    if model.small == model:
        return fitted, buffers
    try:
        part = _fit_part(part, model.small)
        return part, _query_buffers(part, model.small)._replace(n_scratch=buffers.n_scratch)
    except Exception:  # the part supports only the real model
        return None


def check_gossip_rule(method: Gossip, parameters: np.ndarray, n_turns: int) -> None:
    """Raise if a user-defined gossip rule indexes out of bounds when run as plain Python."""
    function = getattr(method.rule, "py_func", method.rule)
    if is_builtin(function):
        return
    refresh_kernels(type(method).rule)
    sent, mixed = np.ones((2, method.n_sent, _MIN_STEPSIZES, 1))
    local, g = np.ones((method.n_own, _MIN_STEPSIZES, 1)), np.ones((_MIN_STEPSIZES, 1))
    try:
        with np.errstate(all="ignore"):
            function(parameters.copy(), 0, n_turns, np.full(1, -0.1), sent, mixed, local, g)
    except IndexError as error:
        raise AsgradError(
            f"{type(method).__name__}: its rule must stay within its arrays, but "
            f"{describe_error_line(error)}: {error}; n_sent and n_own set the number of "
            "vectors, and parameters() the parameters."
        ) from None
    except Exception:  # other errors are reported by the compiler
        return


def _check_flags(part: HasKernel) -> None:
    """Raise if a user-defined encoder or optimizer sets an option to a value of the wrong type."""
    if isinstance(part, Encoder):
        for name in ("feedback", "twice", "sends_codes"):
            check_flag(type(part).__name__, name, getattr(part, name))
    elif isinstance(part, Optimizer):
        check_weight_decay(part)


def _fit_part(part: HasKernel, model: ModelLayout) -> HasKernel:
    """Configure an encoder or optimizer for the run; other components need no change."""
    if not isinstance(part, Encoder | Optimizer):
        return part
    caller, base = type(part).__name__, Encoder if isinstance(part, Encoder) else Optimizer
    if isinstance(part, Encoder):
        part = part.fitted(model.dim, model.shapes)
        check_type(caller, "the result of fitted()", part, base, "self")
    part = part.for_workers(model.n_workers)
    check_type(caller, "the result of for_workers()", part, base, "replace(self, n=n_workers)")
    return part


def _query_buffers(part: Any, model: ModelLayout) -> KernelBuffers:
    """Query a recipe component for its kernel's parameter array and buffer sizes."""
    n_blocks = n_scratch = 0
    get_parameters = part.parameters
    match part:
        case Stepsize():
            n = float(model.n_workers)
            run = {"concurrency": n, "n_workers": n, "smoothness": 1.0}
            get_parameters = partial(part.parameters, run)
        case Encoder():
            n_blocks, n_scratch = part.n_blocks(), part.n_scratch(model.dim)
        case Correction():
            n_blocks = part.n_blocks(model.n_workers)
            get_parameters = partial(part.parameters_for, model.n_workers, (1,) * model.n_workers)
        case Optimizer():
            n_blocks = part.count_blocks(model.dim)
            get_parameters = partial(part.parameters_for, model.dim, model.shapes)
    caller = type(part).__name__
    return KernelBuffers(
        part.numbers(get_parameters()),
        check_integer(caller, "the result of n_blocks()", n_blocks, minimum=0),
        check_integer(caller, "the result of n_scratch()", n_scratch, minimum=0),
        model.dim,
    )


def _find_index_error(part: Any, buffers: KernelBuffers, model: ModelLayout) -> IndexError | None:
    """Run a kernel as plain Python for two steps, and return its IndexError, if any."""
    observe = get_observer(part) if isinstance(part, Stepsize) else None
    kernels = [
        getattr(kernel, "py_func", kernel) for kernel in (type(part).kernel, observe) if kernel
    ]
    # Inherited built-in kernels are skipped, because their helpers would need compiling.
    functions = [function for function in kernels if not is_builtin(function)]
    if not functions:
        return None
    parameters, last = buffers.parameters.copy(), np.int64(model.n_workers - 1)
    try:
        arrays = (
            np.zeros((buffers.n_blocks, buffers.length, 1)),
            np.zeros(buffers.n_scratch, np.int64),
        )
        with np.errstate(all="ignore"):
            for step, worker in enumerate((last * 0, last)):
                # NumPy integers allow division by zero, as compiled code does.
                job = worker, np.int64(step), min(np.int64(step), last)
                for function in functions:
                    function(parameters, *_make_arguments(part, model.dim, job, arrays))
    except IndexError as error:
        return error
    except Exception:  # other errors are reported by the compiler or the run
        return None
    return None


def _find_violation(part: HasKernel, buffers: KernelBuffers, model: ModelLayout) -> str:
    """Return the requirement that a kernel violates, or an empty string.

    The kernel is called for step 0, then twice for step 1 to check that it is deterministic. In the
    last call, an optimizer's x_new is the same array as x, as in a run.
    """
    kernel, last = type(part).kernel, np.int64(model.n_workers - 1)
    function = getattr(kernel, "py_func", kernel)
    if is_builtin(function):
        return ""
    results = []
    parameters = buffers.parameters.copy()
    for step, in_place in ((0, False), (1, False), (1, True)):
        memory = np.zeros((buffers.n_blocks, buffers.length, 1))
        job = last, np.int64(step), min(np.int64(step), last)
        arguments = list(
            _make_arguments(part, model.dim, job, (memory, np.zeros(buffers.n_scratch, np.int64)))
        )
        read_only, output_index = {}, 0
        if isinstance(part, Correction):
            read_only = {"x_read": arguments[1], "x_now": arguments[2]}
        elif isinstance(part, Optimizer):
            direction, x, output_index = arguments[3], arguments[5], 6
            read_only = {"direction": direction, "x": x.copy() if in_place else x}
            arguments[output_index] = x if in_place else np.full_like(x, _UNWRITTEN)
        elif isinstance(part, StatefulStepsize):
            read_only = {"the state; only observe may": parameters}
        before = {name: block.copy() for name, block in read_only.items()}
        try:
            with np.errstate(all="ignore"):
                output = function(parameters, *arguments)
            output = arguments[output_index] if output is None else output
            is_finite = np.isfinite(output).any()
        except Exception:  # other errors are reported by the compiler or the run
            return ""
        for name, block in read_only.items():
            if not np.array_equal(block, before[name]):
                return f"not modify {name}"
        if np.any(output == _UNWRITTEN):
            return "write every element of x_new"
        if not is_finite:
            return "produce finite values, including when step and delay are 0"
        results.append((np.array(output), memory))
    if all(map(partial(np.array_equal, equal_nan=True), *results[1:], strict=False)):
        return ""
    if not np.array_equal(parameters, buffers.parameters, equal_nan=True):
        return "not keep state in parameters; use memory (see n_blocks), or a StatefulStepsize"
    if isinstance(part, Optimizer):
        return "read x before writing x_new, since they may be the same array"
    return "be deterministic; draw random numbers from asgrad.streams"


def _make_arguments(part: Any, dim: int, job: tuple[Any, ...], arrays: tuple[Any, ...]) -> tuple:
    """Return test arguments for a component's kernel, for one model and without `parameters`."""
    (worker, step, delay), (memory, scratch) = job, arrays
    g, x, other = (np.linspace(-1.0, end, dim).reshape(-1, 1) for end in (1.0, 1.0, 2.0))
    stepsizes = np.full(_MIN_STEPSIZES, 0.1)
    match part:
        case Stepsize():
            return stepsizes[0], delay
        case Schedule():
            return step, np.float64(step), step
        case Encoder():
            return g, worker, step, np.int64(1), memory, scratch
        case Correction():
            return g, x, other, delay, stepsizes[:1], worker, memory
        case _:
            return stepsizes, step, delay, g, memory, x, other


def _suggest_fix(
    part: HasKernel, buffers: KernelBuffers, enlarged: KernelBuffers, model: ModelLayout
) -> str:
    """Return the fix for an IndexError, found by enlarging one buffer at a time."""
    for n_blocks in range(buffers.n_blocks + 1, enlarged.n_blocks + 1):
        if _find_index_error(part, buffers._replace(n_blocks=n_blocks), model) is None:
            return f"make n_blocks() return {n_blocks}"
    if _find_index_error(part, buffers._replace(parameters=enlarged.parameters), model) is None:
        return f"make parameters() return more than {pluralize(buffers.parameters.size, 'value')}"
    if _find_index_error(part, buffers._replace(n_scratch=enlarged.n_scratch), model) is None:
        return f"make n_scratch() return more than {buffers.n_scratch}"
    return "compiled code would access unrelated memory"


def check_pack_roundtrip(encoder: Encoder, dim: int, dtype: str) -> None:
    """Raise unless an encoder's `unpack` exactly inverts `pack`; this also compiles both."""
    caller, kernel = type(encoder).__name__, type(encoder).kernel
    # Creating the pointer raises if the kernel does not compile.
    KernelPointer(kernel, encoder_type(from_dtype(np.dtype(dtype))))
    g = np.sin(np.arange(1, dim + 1)).astype(dtype).reshape(-1, 1)
    memory = np.zeros((encoder.n_blocks(), dim, 1), dtype)
    scratch = np.zeros(encoder.n_scratch(dim), np.int64)
    kernel(encoder.numbers(encoder.parameters()), g, 0, 0, 1, memory, scratch)
    try:
        decoded = encoder.unpack(encoder.pack(g.copy(), scratch), dim, dtype)
    except Exception as error:
        raise AsgradError(f"{caller}: pack or unpack failed: {describe_error(error)}") from error
    prefix = f"{caller}: unpack(pack(g, scratch), {dim}, {dtype!r}) must be g, "
    if not isinstance(decoded, np.ndarray):
        raise ArgumentTypeError(f"{prefix}an array, got {short_repr(decoded)}.")
    if (decoded.shape, decoded.dtype) != (g.shape, g.dtype):
        raise AsgradError(
            f"{prefix}{g.dtype} of shape {g.shape}, got {decoded.dtype} of shape {decoded.shape}."
        )
    if not np.array_equal(decoded, g, equal_nan=True):
        index = int(np.argmax(decoded != g))
        raise AsgradError(
            f"{prefix}bit for bit, got {decoded[index, 0]!s} instead of {g[index, 0]!s} "
            f"at index {index}."
        )
