"""Pickling the user's code by value, as cloudpickle does with that of a script.

A function or class travels with the global variables that it reads, and a module with all of them
except those with text that no code names; see `secret_variables.py`.
"""

from __future__ import annotations

import io
import marshal
import os
import pickle
import random
import sys
import threading
from annotationlib import Format, ForwardRef, call_evaluate_function
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import cache, lru_cache, partial, reduce
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple, NewType, ParamSpec, TypeAliasType, TypeVar, TypeVarTuple
from weakref import WeakKeyDictionary

import numpy as np

from asgrad._base.annotations import get_signature, with_readable_annotations
from asgrad._base.copy_error import CopyError
from asgrad.errors import describe_error
from asgrad.kernels.compiler import is_builtin
from asgrad.kernels.copies import reduce_compiled
from asgrad.training.copies.secret_variables import (
    list_inputs,
    list_names,
    make_withheld_function,
    may_hold_text,
    withhold,
)
from asgrad.training.copies.sent_modules import list_import_folders, list_sent_modules
from asgrad.training.copies.shared_buffers import SharedBuffers


def _get_errstate_default() -> object:
    return get_signature(np.errstate).parameters["call"].default  # compared by identity


MAX_COPIED_BYTES = 64_000_000
"""The bytes of arrays that a Ray worker copies. The others stay in shared, read-only memory."""
_MAX_INLINE_BYTES = 100_000  # of an array that is part of the pickle, and thus always writable
_CACHED_FUNCTION = type(cache(print))
_REGISTRY_LOCK = threading.RLock()  # cloudpickle has one list of the modules to send by value
_PER_PROCESS: dict[int, Any] = {
    id(_get_errstate_default()): (_get_errstate_default, ()),
    id(os.environ): (getattr, (os, "environ")),
    id(vars(random)["_inst"]): (getattr, (random, "_inst")),
    id(vars(np.random.mtrand)["_rand"]): (getattr, (np.random.mtrand, "_rand")),
}
"""By ID, what names such as `environ` and `randn` refer to. Each process uses its own."""


class Pickled(NamedTuple):
    """A sequence of pickles that can refer to each other's objects."""

    what: str
    """Names the values in errors."""
    data: bytes
    buffers: list[np.ndarray]
    """The contents of large arrays, which Ray can provide without a copy."""
    n_values: int
    packages: list[str]
    """The top-level modules whose code is sent by value."""
    folders: list[str]
    """The user's part of the import path, for imports inside functions."""

    @property
    def nbytes(self) -> int:
        """The total size."""
        return len(self.data) + sum(buffer.nbytes for buffer in self.buffers)


class _Phase(Enum):
    """The passes of a `Sender` over its values."""

    NAMING = auto()  # without the variables of modules that no code has named so far
    FINDING_SPARE = auto()
    SENDING = auto()


class Sender:
    """Pickles `values`, and objects that refer to them, with the `library` cloudpickle or Ray's.

    Attributes
    ----------
    definitions : list
        The user's modules, classes and functions to which `values` refer.
    """

    def __init__(self, library: Any, values: Iterable[object]):
        self._library, self._modules = library, list_sent_modules()
        self._packages = [name for name in self._modules if "." not in name]
        self._views = SharedBuffers()
        self.definitions: list[Any] = []
        self._named, self._omitted = set[str](), set[str]()
        self._spare: dict[int, CodeType] = {}
        """By ID, the code that is sent only because a module holds it."""
        self._used: dict[int, CodeType] = {}
        self._phase = _Phase.NAMING
        values = list(values)
        self.visit(values, self._note)
        while self._omitted & self._named:  # a module came before the code that names its variable
            self.definitions, self._omitted = [], set()
            self.visit(values, self._note)
        if self._omitted:
            self.definitions, self._phase = [], _Phase.FINDING_SPARE
            self.visit(values, self._note)
        self._phase = _Phase.SENDING

    def visit(self, values: Iterable[object], replace: Callable[[Any], Any]) -> None:
        """Call `replace` with the parts of `values`. It may return a reduction, to skip a part."""

        def skip_data(item: Any) -> Any:
            is_tensor = (type(item).__module__, type(item).__name__) == ("torch", "Tensor")
            is_array = type(item) in (np.ndarray, np.memmap) and not item.dtype.hasobject
            return replace(item) or ((tuple, ()) if is_tensor or is_array else None)

        for value in values:
            with suppress(CopyError):  # reported when the value itself is sent
                self._dump("", [value], skip_data)

    def dump(
        self, what: str, values: Iterable[object], locate: Callable[[Any], Any] | None = None
    ) -> Pickled:
        """Pickle `values`, or raise `CopyError` about `what`. `locate` returns persistent IDs."""
        return self._dump(what, values, self._reduce_view, locate)

    def _note(self, item: Any) -> None:
        if type(item) is np.ndarray:
            self._views.reduce(item)
        elif isinstance(item, ModuleType):
            self.definitions += [item] * (item in self._modules.values())
        elif isinstance(item, type | FunctionType) and _is_sent(item, self._modules):
            self.definitions.append(item)

    def _select_variables(self, module: ModuleType) -> dict[str, Any]:
        omitted = "__builtins__", "__spec__", "__loader__"
        variables = {key: value for key, value in vars(module).items() if key not in omitted}
        unnamed = sorted(key for key in variables.keys() - self._named if not key.startswith("__"))
        for name in unnamed:
            if self._phase is _Phase.NAMING:
                self._omitted.add(name)
                del variables[name]
            elif self._may_hold_text(variables[name]):
                variables[name] = withhold(f"{module.__name__}.{name}", variables[name])
        return variables

    def _may_hold_text(self, value: object) -> bool:
        return may_hold_text(value, lambda kind: _is_sent(kind, self._modules))

    def _is_spare(self, code: CodeType) -> bool:
        """Return True for code that the values reach only through variables that no code names."""
        if self._phase is _Phase.FINDING_SPARE and id(code) not in self._used:
            self._spare[id(code)] = code
        return id(code) in self._spare

    def _note_code(self, code: CodeType) -> None:
        if not self._is_spare(code):
            self._used[id(code)] = code
            self._named.update(list_names(code))

    def _is_withheld(self, function: FunctionType) -> bool:
        """Return True for a spare function of the user's that would bring text."""
        home = function.__globals__.get("__name__")
        if home not in ("__main__", *self._modules) or not self._is_spare(function.__code__):
            return False
        inputs = list_inputs(function, self._named, self._modules.values())
        return any(map(self._may_hold_text, inputs))

    def _reduce_view(self, item: Any) -> Any:
        is_separate = type(item) is np.ndarray and not self._views.overlaps(item)
        return None if is_separate else self._views.reduce(item)

    def _dump(
        self,
        what: str,
        values: Iterable[object],
        replace: Callable[[Any], Any],
        locate: Callable[[Any], Any] | None = None,
    ) -> Pickled:
        file, buffers, library = io.BytesIO(), list[np.ndarray](), self._library

        def is_inline(buffer: pickle.PickleBuffer) -> bool:
            if (raw := buffer.raw()).nbytes > _MAX_INLINE_BYTES:
                buffers.append(np.frombuffer(raw, np.uint8))
            return raw.nbytes <= _MAX_INLINE_BYTES

        kind = _make_pickler(library.Pickler, has_ids=locate is not None)
        pickler = kind(file, protocol=5, buffer_callback=is_inline)
        pickler.prepare(self, replace, locate)
        try:
            with _REGISTRY_LOCK, ExitStack() as stack:
                for name in {*self._packages} - library.list_registry_pickle_by_value():
                    library.register_pickle_by_value(self._modules[name])
                    stack.callback(library.unregister_pickle_by_value, self._modules[name])
                n_values = len([pickler.dump(value) for value in values])
        except Exception as error:  # from pickle or __getstate__
            reason = describe_error(error).rstrip(".")
            raise CopyError(f"{what} cannot be sent to other processes ({reason})") from error
        folders = list_import_folders()
        return Pickled(what, file.getvalue(), buffers, n_values, self._packages, folders)


def _is_sent(definition: Any, modules: dict[str, ModuleType]) -> bool:
    """Return True for a function or class of the user's that other processes do not import."""
    home = definition.__module__
    if home == "builtins" or is_builtin(definition):
        return False
    names = getattr(definition, "__qualname__", "").split(".")
    found = reduce(lambda owner, name: getattr(owner, name, None), names, sys.modules.get(home))
    return home == "__main__" or home in modules or found is not definition


@dataclass(eq=False)
class _Call:
    """Is unpickled as ``function(argument)``."""

    function: Callable[[Any], Any]
    argument: Any

    def __reduce__(self) -> Any:
        return self.function, (self.argument,)


@cache
def _make_pickler(base: Any, has_ids: bool) -> Any:
    class Pickler(base):  # type: ignore[misc]
        def prepare(self, sender: Sender, replace: Any, locate: Any) -> None:
            self._sender, self._modules = sender, sender._modules
            self._replace, self._locate = replace, locate
            self._empty: dict[int, _Call] = {}
            for module in self._modules.values():
                variables = object.__getattribute__(module, "__dict__")
                names = {"__name__", "__package__", "__path__", "__file__"} & variables.keys()
                empty = _Call(_make_module, {name: variables[name] for name in sorted(names)})
                self._empty[id(module)] = empty
                # Otherwise a module and its functions would get separate variables.
                self.globals_ref[id(variables)] = _Call(vars, empty)

        def reducer_override(self, item: Any) -> Any:
            if id(item) in self._empty:  # filled afterward, since modules can refer to each other
                self._replace(item)
                return _identity, (self._empty[id(item)],), self._sender._select_variables(item)
            if type(item) is CodeType:
                self._sender._note_code(item)
            if item is sys.stdout or item is sys.stderr:  # also if a notebook has replaced them
                return getattr, (sys, "stdout" if item is sys.stdout else "stderr")
            reduction = _PER_PROCESS.get(id(item)) or self._replace(item)
            if reduction := reduction or _reduce_code(item, self._modules):
                return reduction
            if type(item) is FunctionType and _is_sent(item, self._modules):
                if self._sender._is_withheld(item):
                    return make_withheld_function, (item.__module__, item.__qualname__)
                item = with_readable_annotations(item)
            reduction = super().reducer_override(item)
            if reduction is NotImplemented or not (library := _find_decorator(item, self._modules)):
                return reduction
            # The wrapper uses the library's variables, not copies of them.
            make, (code, _, *arguments), (attributes, slots), *rest = reduction
            state = attributes, slots | {"__globals__": {}}
            return make, (code, _Call(vars, library), *arguments), state, *rest

        if has_ids:  # this hook is called for every number and string too

            def persistent_id(self, item: Any) -> Any:
                return self._locate(item)

    return Pickler


def _find_decorator(item: Any, modules: dict[str, ModuleType]) -> ModuleType | None:
    """Return the library that has defined `item`, if that wraps a function of another module."""
    if type(item) is not FunctionType or "__wrapped__" not in vars(item):
        return None
    name = item.__globals__.get("__name__", "__main__")
    return None if name in ("__main__", item.__module__, *modules) else sys.modules.get(name)


def _reduce_code(item: Any, modules: dict[str, ModuleType]) -> Any:
    """Return the reduction of a kind of code that cloudpickle cannot send by value, or None."""
    if type(item) is CodeType:  # cloudpickle drops the file name, which errors and warnings show
        return marshal.loads, (marshal.dumps(item),)
    if type(item) is _CACHED_FUNCTION and _is_sent(item, modules):
        return _make_cached, (item.__wrapped__, item.cache_parameters())
    if type(item) is WeakKeyDictionary:  # as in a function with `singledispatch`
        return WeakKeyDictionary, (dict(item),)
    if type(item) is NewType and _is_sent(item, modules):
        return NewType, (item.__name__, item.__supertype__)
    if type(item) is ForwardRef:  # it holds all variables of its module
        return ForwardRef, (item.__forward_arg__,)
    # A type parameter's bound and an alias's value may be undefined or recursive.
    is_parameter = type(item) is TypeVar and item.__infer_variance__
    if is_parameter or type(item) in (ParamSpec, TypeVarTuple):
        return type(item), (item.__name__,)
    if type(item) is TypeAliasType and item.__module__ in ("__main__", *modules):
        text = call_evaluate_function(item.evaluate_value, Format.STRING)
        return partial(TypeAliasType, type_params=item.__type_params__), (item.__name__, text)
    return reduce_compiled(item, lambda function: _is_sent(function, modules))


def _make_module(attributes: dict[str, Any]) -> ModuleType:
    module = ModuleType(attributes["__name__"])
    vars(module).update(attributes)
    del module.__spec__  # with None, tracebacks warn of a missing loader
    return module


def _identity(value: Any) -> Any:
    return value


def _make_cached(function: Callable, parameters: dict[str, Any]) -> Any:
    return lru_cache(**parameters)(function)


class _Unpickler(pickle.Unpickler):
    packages: list[str]
    resolve: Callable[[Any], Any]

    def persistent_load(self, place: Any) -> Any:
        return self.resolve(place)

    def find_class(self, module: str, name: str) -> Any:
        if module.partition(".")[0] in self.packages:  # importing it would run the file
            raise pickle.UnpicklingError(f"{module}.{name} can only be pickled by name")
        return super().find_class(module, name)


def load(
    pickled: Pickled, max_copied: float, resolve: Callable[[Any], Any] = _identity
) -> list[Any]:
    """Return the values in `pickled`, or raise `CopyError`.

    Read-only buffers are copied up to `max_copied` bytes. `resolve` looks up persistent IDs.
    """

    sys.path.extend(folder for folder in pickled.folders if folder not in sys.path)
    buffers = list(pickled.buffers)
    for index, buffer in sorted(enumerate(buffers), key=lambda entry: entry[1].nbytes):
        if not buffer.flags.writeable and (max_copied := max_copied - buffer.nbytes) >= 0:
            buffers[index] = buffer.copy()
    unpickler = _Unpickler(io.BytesIO(pickled.data), buffers=buffers)
    unpickler.packages, unpickler.resolve = pickled.packages, resolve
    try:
        return [unpickler.load() for _ in range(pickled.n_values)]
    except Exception as error:  # unpickling can call any code
        reason = describe_error(error).rstrip(".")
        raise CopyError(f"{pickled.what} cannot be loaded in other processes ({reason})") from error


@dataclass
class ByValue:
    """Is unpickled as a copy of `value`, or as the `CopyError` that prevents it.

    `value` is pickled only while Ray pickles this object, so Ray tracks the references in it.
    """

    library: Any
    what: str
    value: object

    def __reduce__(self) -> Any:
        pickled = Sender(self.library, [self.value]).dump(self.what, [self.value])
        return _load_or_explain, (pickled,)


def _load_or_explain(pickled: Pickled) -> Any:
    try:
        return load(pickled, MAX_COPIED_BYTES)[0]
    except CopyError as error:  # Ray would report it only as the text of a traceback
        return error
