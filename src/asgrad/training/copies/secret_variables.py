"""Keeping a module's text in the calling process, unless the code that is sent names its variable.

Any text may be a credential, whatever its variable is called. A module's functions are sent even if
no code names them, because they can be looked up by a computed name. Such a spare function names
nothing, and is itself withheld if it would bring text.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from numbers import Number
from types import CodeType, FunctionType, ModuleType, NoneType
from typing import Any, Never

import numpy as np

from asgrad._base.copy_error import CopyError

_MAX_PARTS = 10_000  # a larger value is not searched, and counts as text


def list_names(item: object) -> Iterator[str]:
    """Yield the variables, attributes and strings that a code object mentions."""
    if isinstance(item, str):
        yield item
    elif isinstance(item, tuple | frozenset):
        for part in item:
            yield from list_names(part)
    elif isinstance(item, CodeType) and item.co_name != "__annotate__":  # that only lists names
        yield from list_names(item.co_names + item.co_consts)


def list_inputs(
    function: FunctionType, named: Collection[str], modules: Collection[ModuleType]
) -> Iterator[object]:
    """Yield the values that `function` brings or reads, except the variables that are `named`.

    This includes its variables in those of the user's `modules` that it refers to.
    """
    yield from function.__defaults__ or ()
    yield from (function.__kwdefaults__ or {}).values()
    yield from vars(function).values()
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # an empty cell
            yield cell.cell_contents
    names, spaces = set(list_names(function.__code__)), [function.__globals__]
    for space in spaces:
        for name in sorted(names & space.keys()):
            if isinstance(value := space[name], ModuleType) and value in modules:
                spaces += [vars(value)] * all(vars(value) is not each for each in spaces)
            elif name not in named and not name.startswith("__"):
                yield value


def may_hold_text(value: object, is_sent: Callable[[type], bool]) -> bool:
    """Return False if a copy of `value` consists only of numbers and code.

    A class for which `is_sent` is False is imported by the other process, so it brings no text.
    """
    parts = [value]
    for part in parts:
        if isinstance(part, str | bytes | bytearray) or len(parts) > _MAX_PARTS:
            return True
        if isinstance(part, type) and not is_sent(part):
            continue
        try:
            parts += islice(_list_parts(part), _MAX_PARTS)
        except Exception:  # it cannot be pickled
            return True
    return False


def _list_parts(value: Any) -> Iterable[object]:
    """Return the objects that a copy of `value` contains, without the names of attributes."""
    if isinstance(value, type):
        own = [part for name, part in vars(value).items() if not name.startswith(("__", "_abc"))]
        return [*own, *value.__bases__]
    if type(value) in (dict, list, tuple):
        return value.items() if type(value) is dict else value
    if _is_plain(value):
        return ()
    arguments, state, items, pairs = (value.__reduce_ex__(5) + (None,) * 3)[1:5]
    state = list(state.values()) if type(state) is dict else state
    return chain([arguments, state], items or (), pairs or ())


def _is_plain(value: Any) -> bool:
    """Return True for code, a number, or a numeric array or tensor."""
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype.kind in "biufc"
    if inspect.isroutine(value) and not isinstance(value, partial):
        return _is_plain(getattr(value, "__self__", None))  # a method comes with its object
    is_simple = isinstance(value, NoneType | Number | ModuleType | np.ufunc)
    return is_simple or inspect.isdatadescriptor(value) or hasattr(type(value), "__dlpack__")


class WithheldText:
    """Stands for a variable in the copy of a module, and raises `CopyError` when it is used.

    If the variable were missing, ``Model(**vars(config))`` would silently use a default. So this
    object also passes the filters `isinstance` and `callable` as the value would, and it prints.
    """

    def __init__(self, name: str, kind: type):
        self._name, self._kind = name, kind

    def __reduce__(self) -> Any:
        return type(self), (self._name, self._kind)

    def __repr__(self) -> str:
        return f"<{self._name}, which was not sent>"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # libraries look for optional protocols
            raise AttributeError(name)
        self._fail()

    def _fail(self, *_: object, **__: object) -> Never:
        raise CopyError(
            f"{self._name} was not sent to other processes, because it may hold text, such as a "
            f"password, and no code names it. Refer to it as {self._name}"
        )

    __class__ = property(lambda self: self._kind)
    __eq__ = __hash__ = __bool__ = __fspath__ = __int__ = __float__ = _fail
    __len__ = __iter__ = __getitem__ = __add__ = __radd__ = __truediv__ = _fail


class WithheldCallable(WithheldText):
    """Stands for a class or another callable object that holds text."""

    __call__ = WithheldText._fail


def withhold(name: str, value: object) -> WithheldText:
    """Return what is sent instead of `value`, given the full `name` of its variable."""
    kinds = str, bytes, dict, list, tuple, set, type, object
    kind = next(each for each in kinds if isinstance(value, each))
    return (WithheldCallable if callable(value) else WithheldText)(name, kind)


def make_withheld_function(module: str, name: str) -> Callable[..., Never]:
    """Return a function that raises in place of a spare one. Decorators may need a real one."""

    def fail(*_: object, **__: object) -> Never:
        raise CopyError(
            f"{module}.{name} was not sent to other processes, because it uses text, which may be "
            f"a password, and no code names it. Refer to it as {module}.{name.partition('.')[0]}"
        )

    return fail
