"""Compilation, in one place: how asgrad turns a plain function into machine code.

Every kernel is compiled for one explicit signature, when it is first needed, and cached on disk.
Kernels that another takes as an argument (a method's rule, a problem's gradient, ...) are passed as
first-class functions: that one then compiles once for all of them. No fast-math anywhere, so a
kernel gives the same bits wherever it is called from, however many lanes stand beside each other.
"""

from __future__ import annotations

import inspect
import linecache
import re
from collections.abc import Callable, Iterable
from typing import Any, ClassVar

import numba
import numpy as np
from numba import types
from numba.core import cgutils
from numba.core.compiler_lock import global_compiler_lock
from numba.core.errors import NumbaError
from numba.core.registry import CPUDispatcher
from numba.core.typing.templates import infer_global
from numba.experimental.function_type import FunctionModel
from numba.extending import (
    NativeValue,
    register_model,
    unbox,
)

from asgrad.errors import AsgradError, ArgumentTypeError, check_parameters, safe_ndim, short_repr
from asgrad.kernels.cache import ensure_cache_folder, enable_cache
from asgrad.kernels.compiler import HelperCompiler, KernelCompiler, is_builtin, gc_paused

# Without Numba's reference counting (_nrt): a kernel borrows its arrays and allocates none. The
# counting is atomic, and cost the event loop four fifths of its time.
_OPTIONS = {"nopython": True, "nogil": True, "error_model": "numpy", "_nrt": False}


def _options(function: Callable) -> dict[str, Any]:
    """Return how a function is compiled. Ours are handed on as `KernelPointer` alone, and do without the
    wrapper that Numba's own first-class functions need."""
    return {**_OPTIONS, "no_cfunc_wrapper": is_builtin(function)}


def compiled(signature: Any) -> Callable[[Callable], Kernel]:
    """Make a kernel of a function, for `signature` (or a list of them), without the GIL.

    The function may not allocate: what it needs is passed in.
    """
    signatures = signature if isinstance(signature, list) else [signature]
    return lambda function: Kernel(function, tuple(signatures))


class Kernel(CPUDispatcher):  # type: ignore[misc]
    """A function that is compiled for its signatures, or loaded, once it is first needed.

    A run needs few of the kernels that stand in the modules which it imports. To Numba this is a
    function whose compilation is over; it asks here before it looks for machine code.
    """

    def __init__(self, function: Callable, signatures: tuple[Any, ...]):
        super().__init__(function, targetoptions=_options(function))
        self._can_compile = False
        self._signatures = signatures
        self._maker = CPUDispatcher(
            function, targetoptions=self.targetoptions, pipeline_class=KernelCompiler
        )
        enable_cache(self._maker)

    def make(self) -> None:
        """Compile it, or load it, unless that has been done; from any thread."""
        if len(self.overloads) == len(self._signatures):
            return
        with global_compiler_lock, gc_paused():  # another thread may be at it
            for signature in self._signatures[len(self.overloads) :]:
                self._maker.compile(signature)
                self.add_overload(next(reversed(self._maker.overloads.values())))

    def _search_new_conversions(self, *args: Any, **kws: Any) -> bool:
        """Say whether the arguments of a call fit, when none that is known does."""
        self.make()
        found: bool = super()._search_new_conversions(*args, **kws)
        return found

    def get_call_template(self, args: Any, kws: Any) -> Any:
        """Return what a call in compiled code comes to."""
        self.make()
        return super().get_call_template(args, kws)

    def get_compile_result(self, sig: Any) -> Any:
        """Return the machine code for one of the signatures."""
        self.make()
        return super().get_compile_result(sig)

    def _reduce_states(self) -> dict[str, Any]:
        """Return what another process needs, for pickling."""
        return {"function": self.py_func, "signatures": self._signatures}

    @classmethod
    def _rebuild(cls, function: Callable, signatures: tuple[Any, ...]) -> Kernel:
        """Return the same in another process."""
        return cls(function, signatures)


def _check_compiler() -> None:
    """Refuse to run where compilation is off: kernels are handed around as machine code."""
    if numba.config.DISABLE_JIT:
        raise AsgradError(
            "NUMBA_DISABLE_JIT: must be 0 or unset, since asgrad hands its kernels around as "
            f"machine code, got {numba.config.DISABLE_JIT}."
        )


_check_compiler()
ensure_cache_folder()


def _why(said: str, file: str) -> str:
    """Return what Numba has against a function, in a line, and where in its file."""
    lines = [line.strip(" -:.") for line in said.splitlines()]
    why = next((line for line in lines if line and not line.startswith("Failed in")), "")
    if "NRT required" in said:  # its runtime, by which arrays are allocated
        why = "a new array is made; write loops over numbers"
    elif why.startswith("Only accept returning of array"):  # as older Numbas say it
        why = "it must return nothing, but change its arrays"
    elif returned := re.match(r"No conversion from .* to (\w+) for '\$", why):
        wanted = "nothing, but change its arrays" if returned[1] == "none" else "a number"
        why = f"it must return {wanted}"
    places = re.findall(rf" at {re.escape(file)} \((\d+)\)", said)
    if not places:
        return why
    return f"in line {places[-1]}, {linecache.getline(file, int(places[-1])).strip()}: {why}"


def _refused(function: Any, signature: Any, error: Exception) -> AsgradError:
    """Return the error for a function, mostly a user's, that Numba does not compile."""
    return AsgradError(
        f"{function.py_func.__qualname__}: a kernel must take {len(signature.args)} arguments, "
        "without self, be what Numba can compile, and allocate nothing: "
        f"{_why(str(error), function.py_func.__code__.co_filename)}."
    )


class KernelPointer(int):
    """The address of a compiled function, for a parameter of `KernelPointerType`; it keeps it alive."""

    def __new__(cls, function: Any, signature: Any) -> KernelPointer:
        """Compile `function` for `signature`, unless that has been done.

        Raises
        ------
        AsgradError
            If it cannot be compiled: it may be a user's.
        """
        try:
            result = function.get_compile_result(signature)
        except (NumbaError, TypeError, AttributeError) as error:
            raise _refused(function, signature, error) from error
        name = result.fndesc.llvm_func_name
        bound = super().__new__(cls, result.library.get_pointer_to_function(name))
        bound.function = function
        return bound

    function: Any


def check_user_kernels(calls: Iterable[Any], kinds: Iterable[Any]) -> None:
    """Refuse what a user has written and Numba does not compile, where plain Python calls it."""
    for call, kind in zip(calls, kinds, strict=True):
        if isinstance(call, CPUDispatcher) and not is_builtin(call):
            KernelPointer(call, kind)


class KernelPointerType(types.FunctionType):  # type: ignore[misc]
    """The type of a parameter that takes a `KernelPointer`, a first-class function in compiled code.

    For Numba's own such type every call looks the address up in Python, which takes 6 to 30 µs.
    """


register_model(KernelPointerType)(FunctionModel)


@unbox(KernelPointerType)
def _address(kind, number, c):
    """Read the address, which is called without the wrapper that calls from C would need."""
    function = cgutils.create_struct_proxy(kind)(c.context, c.builder)
    function.jit_addr = c.pyapi.long_as_voidptr(number)
    return NativeValue(function._getvalue())


def inlined(function: Callable) -> HelperKernel:
    """Compile a helper that only other kernels call; LLVM inlines it there, whatever its size.

    A call would pass every array as seven numbers, which cost the event loop a fifth of its time.
    """
    return HelperKernel(function, always_inlined=True)


def noinline(function: Callable) -> HelperKernel:
    """Compile a helper that only other kernels call; it stays a function there.

    For loops over many numbers, beside which a call costs nothing: inlined at every place, as LLVM
    would have it, they took a third of the time in which a walk is compiled.
    """
    return HelperKernel(function, always_inlined=False)


class HelperKernel(CPUDispatcher):  # type: ignore[misc]
    """A helper, compiled for whatever types it is called with; once for Python, once for kernels.

    For kernels it is made without what only Python needs, which took most of the time, and for an
    argument's type alone, where Numba would make it anew for every constant. It is not kept: the
    machine code of the kernel is.
    """

    def __init__(self, function: Callable, always_inlined: bool):
        options = _options(function)
        super().__init__(function, targetoptions=options, pipeline_class=KernelCompiler)
        enable_cache(self)
        bare = {**options, "no_cpython_wrapper": True, "no_cfunc_wrapper": True}
        bare["forceinline"] = always_inlined
        self._bare = CPUDispatcher(function, targetoptions=bare, pipeline_class=HelperCompiler)

    def get_call_template(self, args: Any, kws: Any) -> Any:
        """Return what a call in compiled code comes to."""
        _, args = self._compiler.fold_argument_types(args, kws)
        return self._bare.get_call_template([types.unliteral(kind) for kind in args], {})

    def get_overload(self, sig: Any) -> Any:
        """Return what such a call calls."""
        return self._bare.get_overload(sig)

    def _reduce_states(self) -> dict[str, Any]:
        """Return what another process needs, for pickling."""
        return {
            "function": self.py_func,
            "always_inlined": self._bare.targetoptions["forceinline"],
        }

    @classmethod
    def _rebuild(cls, function: Callable, always_inlined: bool) -> HelperKernel:
        """Return the same in another process."""
        return cls(function, always_inlined)


def entry_point(function: Any, signature: Any = None) -> Callable[..., Any]:
    """Return a compiled function's bare entry point for a signature, by default a kernel's first.

    Without Numba's dispatch by type, which takes some 10 µs for a named tuple of arrays, a call
    takes 1 µs; its arguments must be of the very types that stand in the signature.
    """
    signature = signature or function._signatures[0]
    if not is_compiled(function):  # a helper that is inlined elsewhere
        function.compile(signature)
    entry: Callable[..., Any] = function.get_compile_result(signature).entry_point
    return entry


def jitable(function: Callable) -> Any:
    """Let compiled code inline `function`, as `inlined` does, but leave it plain Python elsewhere.

    For the pieces of a kernel whose source also runs as plain Python: they may call what is passed
    to them, which need not be compiled then. Numba's own `register_jitable` would compile a piece
    anew for each kind of function that calls it.
    """
    made: Any = inlined(function)
    function.compiled = made  # type: ignore[attr-defined]  # Numba holds it weakly
    infer_global(function, types.Dispatcher(made))
    return function


def is_compiled(function: Any) -> bool:
    """Say whether `function` is a kernel, or what Numba has compiled for explicit types."""
    return isinstance(function, Kernel) or bool(getattr(function, "signatures", ()))


def precompile(*functions: Any) -> None:
    """Have kernels compiled now, before a clock is looked at, and errors in them raised as such."""
    for function in functions:
        if isinstance(function, Kernel):
            try:
                function.make()
            except NumbaError as error:
                raise _refused(function, function._signatures[0], error) from error


class HasKernel:
    """What a kernel belongs to, such as a part of a recipe; a subclass gives it as `kernel`.

    One that is a plain function is made to be compiled when it is first called.
    """

    kernel: ClassVar[Callable]

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        found = vars(cls).get("kernel")
        function = getattr(found, "__func__", found)  # of a static method
        if inspect.isfunction(function):
            cls.kernel = inlined(function)

    @property
    def is_own(self) -> bool:
        """Whether a user has written it."""
        return not is_builtin(type(self))

    def check_kernel(self) -> None:
        """Refuse what a user has written without a kernel, or with methods that take less."""
        if not self.is_own:
            return
        owner = type(self).__name__
        base = next(each for each in type(self).__mro__ if HasKernel in each.__bases__)
        if not callable(getattr(self, "kernel", None)):
            package = base.__module__.split(".")[1]
            raise AsgradError(
                f"{owner}: kernel must be a function, got none; help(ag.{package}.{base.__name__}) "
                "says what it is given."
            )
        for name, function in vars(base).items():
            is_method = inspect.isfunction(function) and not name.startswith("_")
            if is_method and getattr(type(self), name) is not function:
                _, *given = inspect.signature(function).parameters
                check_parameters(owner, name, getattr(self, name), *given)

    def numbers(self, found: Any) -> np.ndarray:
        """Return what the kernel reads, as it reads it; `found` is what `parameters` returned."""
        try:
            numbers = np.ascontiguousarray(found, np.float64)
        except (TypeError, ValueError):
            numbers = None
        if numbers is None or safe_ndim(found) != 1:
            raise ArgumentTypeError(
                f"{type(self).__name__}: parameters() must return a row of numbers, "
                f"got {short_repr(found)}."
            )
        return numbers if numbers.size else np.zeros(1)  # a kernel may need none
