"""What threads that share memory need of the machine: atomic numbers, a lock, a clock.

For compiled code. LLVM makes the atomic instructions; lock and clock are the C library's. Index
counts numbers of an array of one axis.
"""

from __future__ import annotations

import time
from typing import Any

from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from asgrad.errors import AsgradError

MUTEX_WORDS = 16
"""How many int64 a mutex takes, with room to spare on every system."""
_CLOCK = getattr(time, "CLOCK_MONOTONIC", None)
_ORDER = "seq_cst"


def check_system() -> None:
    """Refuse a system whose C library has neither the lock nor the clock."""
    if _CLOCK is None:
        raise AsgradError(
            "SharedMemory: needs a POSIX system (Linux, macOS) for its locks; take ag.Threads()."
        )


def now() -> int:
    """Return what `nanoseconds` does, in Python."""
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC)


def _place(context, builder, array, args):
    """Return the address of array[index], the first two arguments."""
    view = context.make_array(array)(context, builder, args[0])
    return cgutils.get_item_pointer(context, builder, array, view, args[1:2])


@intrinsic
def load_atomic(typing, array, index):
    """Return array[index], an int64, as it is now."""

    def emit(context, builder, signature, args):
        return builder.load_atomic(_place(context, builder, array, args), _ORDER, 8)

    return array.dtype(array, types.int64), emit


@intrinsic
def store_atomic(typing, array, index, value):
    """array[index] = value, an int64, for all threads at once."""

    def emit(context, builder, signature, args):
        builder.store_atomic(args[2], _place(context, builder, array, args), _ORDER, 8)
        return context.get_dummy_value()

    return types.none(array, types.int64, array.dtype), emit


@intrinsic
def add_atomic(typing, array, index, value):
    """array[index] += value in one piece, whoever else adds; return what was there before.

    Floats may be added in any order of the threads, with no other effect on each other.
    """

    def emit(context, builder, signature, args):
        place = _place(context, builder, array, args)
        is_float = isinstance(array.dtype, types.Float)
        kind, order = ("fadd", "monotonic") if is_float else ("add", _ORDER)
        return builder.atomic_rmw(kind, place, args[2], order)

    return array.dtype(array, types.int64, array.dtype), emit


@intrinsic
def compare_and_swap(typing, array, index, old, new):
    """Compare and swap: array[index] = new if it is `old`, both int64; say whether it was."""

    def emit(context, builder, signature, args):
        place = _place(context, builder, array, args)
        found = builder.cmpxchg(place, args[2], args[3], _ORDER, _ORDER)
        return builder.extract_value(found, 1)

    return types.boolean(array, types.int64, array.dtype, array.dtype), emit


def _of_mutex(name: str, docstring: str) -> Any:
    """Return what calls a function of the C library with the mutex that begins at array[index]."""

    def function(typing, array, index):
        def emit(context, builder, signature, args):
            mutex = builder.bitcast(_place(context, builder, array, args), cgutils.voidptr_t)
            initialises = name.endswith("init")
            kinds = [cgutils.voidptr_t] * (1 + initialises)
            kind = ir.FunctionType(cgutils.int32_t, kinds)
            called = cgutils.get_or_insert_function(builder.module, kind, name)
            builder.call(called, [mutex, ir.Constant(cgutils.voidptr_t, None)][: len(kinds)])
            return context.get_dummy_value()

        return types.none(array, types.int64), emit

    function.__name__, function.__doc__ = name, docstring
    return intrinsic(function)


make_mutex = _of_mutex("pthread_mutex_init", "Make a mutex of array[index] and what follows.")
lock = _of_mutex("pthread_mutex_lock", "Wait until nobody else holds the mutex, and hold it.")
unlock = _of_mutex("pthread_mutex_unlock", "Let others hold the mutex.")


@intrinsic
def nanoseconds(typing):
    """Return the system's monotonic clock, int64."""

    def emit(context, builder, signature, args):
        number, which = ir.IntType(64), cgutils.int32_t
        moment = cgutils.alloca_once(builder, ir.ArrayType(number, 2))
        kind = ir.FunctionType(which, [which, cgutils.voidptr_t])
        called = cgutils.get_or_insert_function(builder.module, kind, "clock_gettime")
        builder.call(called, [which(_CLOCK), builder.bitcast(moment, cgutils.voidptr_t)])
        seconds, rest = (cgutils.gep_inbounds(builder, moment, 0, i) for i in (0, 1))
        whole = builder.mul(builder.load(seconds), number(1_000_000_000))
        return builder.add(whole, builder.load(rest))

    return types.int64(), emit
