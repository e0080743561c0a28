# mypy: allow-untyped-defs
"""Atomic operations, mutexes and a monotonic clock for compiled shared-memory code.

The atomics are LLVM instructions; the mutex and the clock come from the C library. All functions
address memory as an index into a one-dimensional array.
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
"""Number of int64 words reserved for a pthread mutex; more than any system needs."""
_CLOCK = getattr(time, "CLOCK_MONOTONIC", None)
_ORDER = "seq_cst"


def check_system() -> None:
    """Raise on systems without POSIX mutexes and a monotonic clock."""
    if _CLOCK is None:
        raise AsgradError(
            "SharedMemory: requires a POSIX system (Linux or macOS) for its locks; use "
            "ag.Threads() instead."
        )


def now() -> int:
    """Return the monotonic clock in nanoseconds; the Python counterpart of `nanoseconds`."""
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC)


def _item_pointer(context, builder, array, args):
    """Emit the address of array[index], where `args` begins with the array and the index."""
    view = context.make_array(array)(context, builder, args[0])
    return cgutils.get_item_pointer(context, builder, array, view, args[1:2])


@intrinsic
def load_atomic(typing, array, index):
    """Atomically read the int64 array[index]."""

    def emit(context, builder, signature, args):
        return builder.load_atomic(_item_pointer(context, builder, array, args), _ORDER, 8)

    return array.dtype(array, types.int64), emit


@intrinsic
def store_atomic(typing, array, index, value):
    """Atomically set the int64 array[index] to `value`."""

    def emit(context, builder, signature, args):
        builder.store_atomic(args[2], _item_pointer(context, builder, array, args), _ORDER, 8)
        return context.get_dummy_value()

    return types.none(array, types.int64, array.dtype), emit


@intrinsic
def add_atomic(typing, array, index, value):
    """Atomically add `value` to array[index] and return the previous value.

    Integer additions are sequentially consistent. Float additions use relaxed memory ordering.
    """

    def emit(context, builder, signature, args):
        pointer = _item_pointer(context, builder, array, args)
        is_float = isinstance(array.dtype, types.Float)
        kind, order = ("fadd", "monotonic") if is_float else ("add", _ORDER)
        return builder.atomic_rmw(kind, pointer, args[2], order)

    return array.dtype(array, types.int64, array.dtype), emit


@intrinsic
def compare_and_swap(typing, array, index, old, new):
    """Atomically set the int64 array[index] to `new` if it equals `old`; return True if it did."""

    def emit(context, builder, signature, args):
        pointer = _item_pointer(context, builder, array, args)
        result = builder.cmpxchg(pointer, args[2], args[3], _ORDER, _ORDER)
        return builder.extract_value(result, 1)

    return types.boolean(array, types.int64, array.dtype, array.dtype), emit


def _mutex_intrinsic(name: str, docstring: str) -> Any:
    """Return an intrinsic that calls the C function `name` on the mutex stored at array[index]."""

    def function(typing, array, index):
        def emit(context, builder, signature, args):
            mutex = builder.bitcast(_item_pointer(context, builder, array, args), cgutils.voidptr_t)
            is_init = name.endswith("init")
            kinds = [cgutils.voidptr_t] * (1 + is_init)
            kind = ir.FunctionType(cgutils.int32_t, kinds)
            callee = cgutils.get_or_insert_function(builder.module, kind, name)
            builder.call(callee, [mutex, ir.Constant(cgutils.voidptr_t, None)][: len(kinds)])
            return context.get_dummy_value()

        return types.none(array, types.int64), emit

    function.__name__, function.__doc__ = name, docstring
    return intrinsic(function)


make_mutex = _mutex_intrinsic("pthread_mutex_init", "Initialize a mutex at array[index].")
lock = _mutex_intrinsic(
    "pthread_mutex_lock", "Acquire the mutex at array[index], blocking if needed."
)
unlock = _mutex_intrinsic("pthread_mutex_unlock", "Release the mutex at array[index].")


@intrinsic
def nanoseconds(typing):
    """Return the system's monotonic clock in nanoseconds, as int64."""

    def emit(context, builder, signature, args):
        int64, int32 = ir.IntType(64), cgutils.int32_t
        timespec = cgutils.alloca_once(builder, ir.ArrayType(int64, 2))
        kind = ir.FunctionType(int32, [int32, cgutils.voidptr_t])
        callee = cgutils.get_or_insert_function(builder.module, kind, "clock_gettime")
        builder.call(callee, [int32(_CLOCK), builder.bitcast(timespec, cgutils.voidptr_t)])
        seconds, rest = (cgutils.gep_inbounds(builder, timespec, 0, i) for i in (0, 1))
        scaled = builder.mul(builder.load(seconds), int64(1_000_000_000))
        return builder.add(scaled, builder.load(rest))

    return types.int64(), emit
