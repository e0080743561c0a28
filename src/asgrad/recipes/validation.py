"""Parts that a user writes, tried before a run: compiled code does not look whether an index is in
its array, and what it finds beyond belongs to something else."""

from __future__ import annotations

import math
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numba import from_dtype

from asgrad.corrections import Correction
from asgrad.encoders import Encoder
from asgrad.encoders.base import Shapes, encoder_type
from asgrad.errors import (
    AsgradError,
    ArgumentTypeError,
    check_flag,
    check_integer,
    describe_error,
    describe_error_line,
    short_repr,
)
from asgrad.gossip import Gossip
from asgrad.kernels import KernelPointer, HasKernel, is_builtin
from asgrad.optimizers import Optimizer
from asgrad.optimizers.base import check_weight_decay
from asgrad.schedules import Schedule
from asgrad.stepsizes import Stepsize

_MOST = 256  # numbers of a model on which a kernel is tried as it is: a millisecond of Python
_CUT = 2  # of each axis of the tensors of a larger one
_MORE = 8  # blocks that a part may have forgotten
_PLENTY = 1000  # numbers, likewise
_UNWRITTEN = 1.2345e67  # what no kernel would write
_RUN = 64  # stepsizes of one lane that an optimizer is given at least


class ModelLayout(NamedTuple):
    """What parts are told of a model, and how many workers there are."""

    dim: int
    shapes: Shapes
    n_workers: int

    @property
    def small(self) -> ModelLayout:
        """The same, if it is small, else one with as many tensors of as many axes."""
        if self.dim <= _MOST:
            return self
        shapes = tuple(tuple(min(size, _CUT) for size in shape) for shape in self.shapes)
        return ModelLayout(sum(map(math.prod, shapes)) or _MOST, shapes, self.n_workers)


class _Room(NamedTuple):
    """What a part says that its kernel may use."""

    numbers: np.ndarray
    n_blocks: int
    n_scratch: int
    length: int
    """Of a block."""


def check_user_part(part: HasKernel, model: ModelLayout) -> None:
    """Refuse a user's part whose kernel goes beyond the memory and parameters that it asks for, or
    does not keep to what it is given: see `_misdeed`.

    It is called as plain Python, as in the first steps of a run. What goes wrong only later, or
    only with a large model, is not found.
    """
    if not part.is_own:
        return
    _check_flags(part)
    small, part_of_run = model.small, _fitted(part, model)
    try:
        room = _room_of(part_of_run, model)
    except Exception:
        if isinstance(part, Stepsize):  # what it takes from the run is made up here
            return
        raise
    if small == model:
        part = part_of_run
    else:
        try:
            part = _fitted(part, small)
            room = _room_of(part, small)._replace(n_scratch=room.n_scratch)
        except Exception:  # it is for no model but its own
            return
    error = _beyond(part, room, small)
    if error is None:
        if said := _misdeed(part, room, small):
            raise AsgradError(f"{type(part).__name__}: its kernel must {said}.")
        return
    plenty = room._replace(
        numbers=np.pad(room.numbers, (0, _PLENTY)),
        n_blocks=room.n_blocks + _MORE,
        n_scratch=room.n_scratch + _PLENTY,
    )
    if small != model and (
        _beyond(part, room._replace(length=model.dim), small) is None
        or _beyond(part, plenty, small) is not None
    ):
        return  # with a model as large as its own it may be right
    raise AsgradError(
        f"{type(part).__name__}: its kernel must stay within its arrays, but {describe_error_line(error)}: "
        f"{error}; {_remedy(part, room, plenty, small)}."
    )


def check_gossip_rule(method: Gossip, numbers: np.ndarray, n_turns: int) -> None:
    """Refuse a user's rule of gossip that goes beyond its arrays, likewise."""
    function = getattr(method.rule, "py_func", method.rule)
    if is_builtin(function):
        return
    told, mixed = np.ones((2, method.n_sent, _RUN, 1))
    own, g = np.ones((method.n_own, _RUN, 1)), np.ones((_RUN, 1))
    try:
        with np.errstate(all="ignore"):
            function(numbers, 0, n_turns, np.full(1, -0.1), told, mixed, own, g)
    except IndexError as error:
        raise AsgradError(
            f"{type(method).__name__}: its rule must stay within its arrays, but {describe_error_line(error)}: "
            f"{error}; n_told and n_own say how many vectors there are, parameters() which numbers."
        ) from None
    except Exception:  # whatever it is, the compiler says so
        return


def _check_flags(part: HasKernel) -> None:
    """Refuse attributes of another kind than those of the base class."""
    if isinstance(part, Encoder):
        for name in ("feedback", "twice", "sends_codes"):
            check_flag(type(part).__name__, name, getattr(part, name))
    elif isinstance(part, Optimizer):
        check_weight_decay(part)


def _fitted(part: Any, model: ModelLayout) -> Any:
    """Return the part of a run with such a model."""
    if isinstance(part, Encoder):
        return part.fitted(model.dim, model.shapes).among(model.n_workers)
    return part


def _room_of(part: Any, model: ModelLayout) -> _Room:
    """Return what a part asks for."""
    n_blocks = n_scratch = 0
    of_run: tuple[Any, ...] = ()
    match part:
        case Stepsize():
            n = float(model.n_workers)
            of_run = ({"concurrency": n, "n_workers": n, "smoothness": 1.0},)
        case Encoder():
            n_blocks, n_scratch = part.n_blocks(), part.n_scratch(model.dim)
        case Correction():
            n_blocks = part.n_blocks(model.n_workers)
        case Optimizer():
            n_blocks = part.n_blocks_of(model.dim)
    owner = type(part).__name__
    return _Room(
        part.numbers(part.parameters(*of_run)),
        check_integer(owner, "what n_blocks() returns", n_blocks, minimum=0),
        check_integer(owner, "what n_scratch() returns", n_scratch, minimum=0),
        model.dim,
    )


def _beyond(part: Any, room: _Room, model: ModelLayout) -> IndexError | None:
    """Return the error of an index that is in none of the arrays, if the kernel has one."""
    kernel = type(part).kernel
    function, last = getattr(kernel, "py_func", kernel), np.int64(model.n_workers - 1)
    if is_builtin(function):  # inherited; its helpers would have to be compiled for Python
        return None
    try:
        spaces = np.zeros((room.n_blocks, room.length, 1)), np.zeros(room.n_scratch, np.int64)
        with np.errstate(all="ignore"):
            for step, worker in enumerate((last * 0, last)):
                # NumPy's integers may be divided by 0, as compiled ones are.
                job = worker, np.int64(step), min(np.int64(step), last)
                function(room.numbers, *_arguments(part, model.dim, job, spaces))
    except IndexError as error:
        return error
    except Exception:  # whatever it is, the compiler or the run says so
        return None
    return None


def _misdeed(part: Any, room: _Room, model: ModelLayout) -> str:
    """Return what a kernel must do and does not, empty where nothing is found.

    It is asked at first, and twice later on, the last time with x_new = x if it is an optimizer's,
    as in a run.
    """
    kernel, last = type(part).kernel, np.int64(model.n_workers - 1)
    function = getattr(kernel, "py_func", kernel)
    if is_builtin(function):
        return ""
    found = []
    for step, again in ((0, False), (1, False), (1, True)):
        memory = np.zeros((room.n_blocks, room.length, 1))
        job = last, np.int64(step), min(np.int64(step), last)
        given = list(_arguments(part, model.dim, job, (memory, np.zeros(room.n_scratch, np.int64))))
        read, place = {}, 0
        if isinstance(part, Correction):
            read = {"x_read": given[1], "x_now": given[2]}
        elif isinstance(part, Optimizer):
            read, place = {"direction": given[3], "x": given[5].copy() if again else given[5]}, 6
            given[6] = given[5] if again else np.full_like(given[5], _UNWRITTEN)
        before = {name: block.copy() for name, block in read.items()}
        try:
            with np.errstate(all="ignore"):
                answer = function(room.numbers, *given)
            answer = given[place] if answer is None else answer
            is_finite = np.isfinite(answer).any()
        except Exception:  # whatever it is, the compiler or the run says so
            return ""
        for name, block in read.items():
            if not np.array_equal(block, before[name]):
                return f"only read {name}, but changes it"
        if np.any(answer == _UNWRITTEN):
            return "write all of x_new"
        if not is_finite:
            return "answer with finite numbers, also where step and delay are 0, as at first"
        found.append((np.array(answer), memory))
    if all(map(partial(np.array_equal, equal_nan=True), *found[1:])):
        return ""
    if isinstance(part, Optimizer):
        return "read what it needs of x before it writes x_new, which may be the same array"
    return "answer the same when asked again; draw random numbers from asgrad.kernels.random"


def _arguments(part: Any, dim: int, job: tuple[Any, ...], spaces: tuple[Any, ...]) -> tuple:
    """Return what a kernel is called with after its parameters, for one lane."""
    (worker, step, delay), (memory, scratch) = job, spaces
    g, x, other = (np.linspace(-1.0, end, dim).reshape(-1, 1) for end in (1.0, 1.0, 2.0))
    stepsizes = np.full(_RUN, 0.1)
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


def _remedy(part: HasKernel, room: _Room, plenty: _Room, model: ModelLayout) -> str:
    """Return what would help."""
    for n_blocks in range(room.n_blocks + 1, plenty.n_blocks + 1):
        if _beyond(part, room._replace(n_blocks=n_blocks), model) is None:
            return f"let n_blocks() return {n_blocks}"
    if _beyond(part, room._replace(numbers=plenty.numbers), model) is None:
        return f"let parameters() return more than {room.numbers.size} numbers"
    if _beyond(part, room._replace(n_scratch=plenty.n_scratch), model) is None:
        return f"let n_scratch() return more than {room.n_scratch}"
    return "compiled, it would read or change what is not its own"


def check_pack_roundtrip(encoder: Encoder, dim: int, dtype: str) -> None:
    """Refuse an encoder whose `unpack` does not undo `pack`; what both need is compiled by it."""
    owner, kernel = type(encoder).__name__, type(encoder).kernel
    KernelPointer(kernel, encoder_type(from_dtype(np.dtype(dtype))))  # or it is refused
    g = np.sin(np.arange(1, dim + 1)).astype(dtype).reshape(-1, 1)
    memory = np.zeros((encoder.n_blocks(), dim, 1), dtype)
    scratch = np.zeros(encoder.n_scratch(dim), np.int64)
    kernel(encoder.numbers(encoder.parameters()), g, 0, 0, 1, memory, scratch)
    try:
        found = encoder.unpack(encoder.pack(g.copy(), scratch), dim, dtype)
    except Exception as error:
        raise AsgradError(f"{owner}: pack or unpack failed: {describe_error(error)}") from error
    wanted = f"{owner}: unpack(pack(g, scratch), {dim}, {dtype!r}) must be g, "
    if not isinstance(found, np.ndarray):
        raise ArgumentTypeError(f"{wanted}an array, got {short_repr(found)}.")
    if (found.shape, found.dtype) != (g.shape, g.dtype):
        raise AsgradError(
            f"{wanted}{g.dtype} of shape {g.shape}, got {found.dtype} of shape {found.shape}."
        )
    if not np.array_equal(found, g, equal_nan=True):
        at = int(np.argmax(found != g))
        raise AsgradError(
            f"{wanted}bit for bit, got {found[at, 0]!s} for {g[at, 0]!s}, number {at}."
        )
