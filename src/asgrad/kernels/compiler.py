"""Numba's compiler, without what the kernels of this house do not need of it.

A third of the time in which all is compiled that a first comparison calls.
"""

from __future__ import annotations

import gc
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import BuiltinFunctionType
from typing import Any

from numba import types
from numba.core import ir
from numba.core.codegen import JITCodeLibrary
from numba.core.compiler import Compiler, Flags
from numba.core.compiler_machinery import FunctionPass, register_pass
from numba.core.typed_passes import NoPythonSupportedFeatureValidation


def is_builtin(thing: Any) -> bool:
    """Say whether a class or function is asgrad's, not a user's."""
    return str(thing.__module__).partition(".")[0] == "asgrad"


@contextmanager
def gc_paused() -> Iterator[None]:
    """Have Python look for no garbage: the compiler makes much that is none."""
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


@contextmanager
def _operators_remembered() -> Iterator[None]:
    """Have Numba work out once what an operator makes of some types, for a kernel and its helpers.

    It would try all its templates for every x[i] and a + b, several times each. Nobody else
    compiles meanwhile: Numba's lock is held.
    """
    if "get_call_type" in vars(types.Function):  # of the kernel that calls this helper
        yield
        return
    work_out, known = types.Function.get_call_type, {}

    def remembered(function: Any, context: Any, args: Any, named: Any) -> Any:
        if named or not isinstance(function.typing_key, BuiltinFunctionType):
            return work_out(function, context, args, named)
        key = function, context, *args
        if key not in known:
            known[key] = work_out(function, context, args, named)
        return known[key]

    types.Function.get_call_type = remembered
    try:
        yield
    finally:
        del types.Function.get_call_type


class _Flags(Flags):  # type: ignore[misc]
    """Numba's options of a compilation, which it looks up by their values a hundred thousand times.

    Its own hash reads every option, and comes to the same for all.
    """

    __slots__ = ()

    def __hash__(self) -> int:
        return 0

    def __eq__(self, other: object) -> bool:
        same = isinstance(other, _Flags) and self._values == other._values
        return same or bool(super().__eq__(other))


@register_pass(mutates_CFG=False, analysis_only=False)
class _UnsignedIndices(FunctionPass):  # type: ignore[misc]
    """In our own kernels an index that is computed is never negative: none counts from the end.

    Numba would ask each for its sign, which makes every access wait three cycles longer, and keeps
    LLVM from vectorising many a loop. Slices, and constants as in x[i, -1], mean what they always
    do. With NUMBA_BOUNDSCHECK=1 a negative index is an IndexError.
    """

    _name = "asgrad_unsigned_indices"

    def __init__(self) -> None:
        FunctionPass.__init__(self)

    def run_pass(self, state: Any) -> bool:
        """Change the types of the accesses to arrays."""
        if not is_builtin(state.func_id.func):
            return False
        for node, call in list(state.calltypes.items()):
            is_access = isinstance(node, ir.SetItem) or getattr(node, "op", "") == "getitem"
            if is_access and isinstance(call.args[0], types.Array):
                array, index, *value = call.args
                index = _unsigned(index, state.typemap[node.index.name])
                del state.calltypes[node]  # nothing there may be overwritten
                state.calltypes[node] = call.replace(args=(array, index, *value))
        return True


def _unsigned(index: Any, written: Any) -> Any:
    """Return the type of an index, or of a tuple of them, whose integers have no sign.

    The type as it is `written` knows which are constants.
    """
    if isinstance(index, types.BaseTuple):
        return types.Tuple([_unsigned(*pair) for pair in zip(index, written, strict=True)])
    is_from_end = isinstance(written, types.IntegerLiteral) and written.literal_value < 0
    return types.uintp if isinstance(index, types.Integer) and not is_from_end else index


class KernelCompiler(Compiler):  # type: ignore[misc]
    """Compile a kernel, which Python or other kernels call."""

    def __init__(
        self, typing: Any, target: Any, library: Any, args: Any, result: Any, flags: Any, names: Any
    ):
        super().__init__(typing, target, library, args, result, _Flags(flags), names)

    def define_pipelines(self) -> list[Any]:
        """Return Numba's passes, and ours."""
        (passes,) = super().define_pipelines()
        passes.add_pass_after(_UnsignedIndices, NoPythonSupportedFeatureValidation)
        passes.finalize()
        return [passes]

    def compile_extra(self, function: Callable) -> Any:
        """Return what has become of a function."""
        with gc_paused(), _operators_remembered():
            return super().compile_extra(function)

    def _compile_bytecode(self) -> Any:
        """Give the machine code a name that no other process gives.

        Numba counts from 1 in each. Of two helpers of one name in code that is loaded from disk,
        the first would stand for both, whatever types and constants they were made for.
        """
        self.state.func_id.unique_id = secrets.randbits(63)
        return super()._compile_bytecode()


class HelperCompiler(KernelCompiler):
    """Compile a helper, whose code kernels take in before it is the machine's."""

    def compile_extra(self, function: Callable) -> Any:
        """Return what has become of a function."""
        self.state.library = _Library(self.state.targetctx.codegen(), function.__qualname__)
        self.state.library.is_called = not self.state.flags.forceinline
        return super().compile_extra(function)


class _Library(JITCodeLibrary):  # type: ignore[misc]
    """The code of a helper, which is optimised with the kernels that it is linked into."""

    is_called = False
    """Whether it stays a function there."""

    def add_ir_module(self, module: Any) -> None:
        """Take in what the helper has become."""
        if self.is_called:
            for function in module.functions:
                if function.blocks:
                    function.attributes.add("noinline")
        super().add_ir_module(module)

    def _optimize_final_module(self) -> None:
        """Leave it as it is: at every depth of calls it would be optimised once more."""

    def _finalize_final_module(self) -> None:
        """Have nothing done to it; it may be linked into others."""
        self._finalize_dynamic_globals()
        self._finalized = True

    def get_pointer_to_function(self, name: str) -> int:
        """Return none."""
        self._ensure_finalized()
        return 0

    @property
    def codegen(self) -> Any:
        """Who would be told where Python's objects are that the machine code needs."""
        return _Nobody


class _Nobody:
    """Takes what there is no use for."""

    @staticmethod
    def set_env(name: str, environment: Any) -> None:
        """Forget where Python's objects are."""
