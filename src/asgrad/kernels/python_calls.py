# mypy: allow-untyped-defs
"""Calls of Python functions from kernels.

A kernel knows a function only by its `id`, so the kernel's caller must keep the function alive.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from numba import types
from numba.core import cgutils
from numba.core.typing.templates import infer_global
from numba.extending import intrinsic

from asgrad.kernels.decorators import HelperKernel


@intrinsic
def call_python(typing, function, first, second, third):
    """Call a Python function with three integers, holding the GIL; return False if there is none.

    `function` is an `id` or 0, either as an integer or in the place of a `KernelPointer`. An
    exception, including Ctrl-C, ends the kernel and reaches the kernel's caller.
    """

    def emit(context, builder, signature, arguments):
        api = context.get_python_api(builder)
        if isinstance(function, types.Integer):
            target = builder.inttoptr(arguments[0], api.pyobj)
        else:
            target = context.make_helper(builder, function, arguments[0]).jit_addr
        exists = cgutils.is_not_null(builder, target)
        with builder.if_then(exists):
            gil = api.gil_ensure()
            numbers = [api.long_from_longlong(argument) for argument in arguments[1:]]
            result = api.call_function_objargs(target, numbers)
            for value in (*numbers, result):
                api.decref(value)
            api.gil_release(gil)
            with builder.if_then(cgutils.is_null(builder, result)):
                context.call_conv.return_exc(builder)
        return exists

    return types.boolean(function, types.int64, types.int64, types.int64), emit


def compiled_as(helper: HelperKernel) -> Callable[[Callable], Any]:
    """Return a decorator like `jitable`, except that kernels call `helper` instead."""

    def register(function: Any) -> Any:
        function.py_func = helper.py_func  # which the fingerprint of the disk cache follows
        infer_global(function, types.Dispatcher(helper))
        return function

    return register
