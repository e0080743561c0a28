"""Default values that can be told from an equal value that the user gave.

`compare` tunes the size of `Buffered()`, but not that of `Buffered(10)`. A default reaches the
constructor as a marked number. The component keeps that number aside, and its attribute is a plain
one, because YAML and `torch.load` reject subclasses of `int` and `float`.

Give a new tuned parameter the default None, which needs none of this.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from copy import copy
from typing import Any

_REPLACE = dataclasses._replace.__code__  # type: ignore[attr-defined]  # the body of `replace`


class DefaultInt(int):
    """The integer default of a main parameter."""


class DefaultFloat(float):
    """The real default of a main parameter."""


def is_default(value: object) -> bool:
    """Return True if `value` is a marked default. Read it with `get_marked`."""
    return isinstance(value, DefaultInt | DefaultFloat)


def get_marked(component: object, name: str) -> Any:
    """Return the attribute `name` of `component`, as a marked number if it is a default."""
    return _get_marks(component).get(name, getattr(component, name))


def with_marks[T](component: T) -> T:
    """Return a view of `component` whose defaults are marked, so that they pass on as defaults."""
    if not (marks := _get_marks(component)):
        return component
    view = copy(component)
    vars(view).update(marks)
    return view


def _get_marks(component: object) -> dict[str, Any]:
    return getattr(component, "_marked_defaults", {})


def _to_plain(value: Any) -> Any:
    return value.real if is_default(value) else value


class HasDefaults:
    """Mixin of the dataclasses that `track_defaults` decorates."""

    __slots__ = ("_marked_defaults",)  # keeps the marks out of `vars`

    def __getstate__(self) -> dict[str, Any]:
        """Return one dictionary, which a subclass with its own `__setstate__` expects."""
        state: Any = super().__getstate__()
        slots = state[1] if isinstance(state, tuple) else {}
        marks = slots.pop("_marked_defaults", {})
        return vars(self) | slots | marks

    def __setstate__(self, state: dict[str, Any]) -> None:
        for name, value in state.items():
            object.__setattr__(self, name, value)


def track_defaults[T](*names: str) -> Callable[[type[T]], type[T]]:
    """Decorate a dataclass whose fields `names` may receive marked numbers."""

    def decorate(cls: type[T]) -> type[T]:
        for name in names:
            setattr(cls, name, _TrackedField(name, getattr(cls, name)))
        return cls

    return decorate


class _TrackedField:
    """A field that stores a plain number, and remembers whether it was a default."""

    def __init__(self, name: str, default: object):
        self._name = name
        self._default = default

    def __get__(self, instance: object, cls: type | None = None) -> Any:
        if instance is None or self._name not in vars(instance):
            return _to_plain(self._default)
        value = vars(instance)[self._name]
        # `replace` has no hook, and passes the fields that it reads like those that the user gave.
        if sys._getframe(1).f_code is _REPLACE:
            return _get_marks(instance).get(self._name, value)
        return value

    def __set__(self, instance: object, value: object) -> None:
        marks = dict(_get_marks(instance))
        marks.pop(self._name, None)
        if is_default(value):
            marks[self._name] = value
        object.__setattr__(instance, "_marked_defaults", marks)
        vars(instance)[self._name] = _to_plain(value)
