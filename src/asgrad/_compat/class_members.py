"""Declarations of a class's deprecated attributes, methods and `isinstance` checks."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar

from asgrad._compat.parameters import renamed_keywords
from asgrad._compat.warn import warn_deprecated

C = TypeVar("C", bound=type)


class _Alias:
    """A descriptor that forwards reads and writes of a deprecated member to the current one."""

    def __init__(self, cls: type, old: str, new: str) -> None:
        self._class_name, self._old, self._new = cls.__name__, old, new

    def __get__(self, instance: Any, cls: type) -> Any:
        warn_deprecated(f"{self._class_name}.{self._old}", self._new)
        target = cls if instance is None else instance
        for base in cls.__mro__:
            if self._old in vars(base) and vars(base)[self._old] is not self:
                # Reached through super() in an override of the old name, which also serves as the
                # new name. Continue behind the last such override to avoid endless recursion.
                target = super(base, cls if instance is None else instance)
        return getattr(target, self._new, self) if instance is None else getattr(target, self._new)

    def __set__(self, instance: Any, value: Any) -> None:
        warn_deprecated(f"{self._class_name}.{self._old}", self._new)
        object.__setattr__(instance, self._new, value)  # also serves frozen dataclasses


class _Override:
    """A descriptor that reads a current member from a subclass's attribute with the old name.

    It does not copy the value, because an instance or a dataclass field may still replace it.
    """

    def __init__(self, old: str) -> None:
        self._old = old

    def __get__(self, instance: Any, cls: type) -> Any:
        return getattr(cls if instance is None else instance, self._old)

    def __set__(self, instance: Any, value: Any) -> None:
        object.__setattr__(instance, self._old, value)


class RemovedMember:
    """A descriptor that warns, names the `replacement` and runs the `emulation` of a member."""

    def __init__(self, replacement: str, emulation: Callable[..., Any] | property) -> None:
        self._replacement, self._emulation = replacement, emulation

    def __set_name__(self, cls: type, name: str) -> None:
        self._name = f"{cls.__name__}.{name}"

    def __get__(self, instance: Any, cls: type) -> Any:
        if instance is not None:  # documentation tools read every attribute of the class
            warn_deprecated(self._name, self._replacement)
        return self._emulation.__get__(instance, cls)


def renamed_members(**renamed: str) -> Callable[[C], C]:
    """Return a class decorator that forwards deprecated members, given as ``old="new"``.

    A subclass that overrides a deprecated name also overrides the current one. If the class's
    constructor has a parameter with the current name, it also accepts the deprecated keyword.
    """

    def decorate(cls: Any) -> Any:
        original = vars(cls).get("__init_subclass__")

        def init_subclass(subclass: type, **options: Any) -> None:
            for old, new in renamed.items():
                # The override may also come from a mixin that precedes asgrad's class.
                definer = next(b for b in subclass.__mro__ if old in vars(b) or new in vars(b))
                if definer is not cls and new not in vars(definer):
                    warn_deprecated(f"{subclass.__name__}.{old}", new)
                    member = vars(definer)[old]
                    setattr(subclass, new, member if hasattr(member, "__get__") else _Override(old))
            if original is None:
                super(cls, subclass).__init_subclass__(**options)  # type: ignore[arg-type]
            else:
                original.__func__(subclass, **options)

        cls.__init_subclass__ = classmethod(init_subclass)  # type: ignore[arg-type]
        for old, new in renamed.items():
            setattr(cls, old, _Alias(cls, old, new))
        has_constructor = "__init__" in vars(cls) or "_replace" in vars(cls)
        parameters = inspect.signature(cls).parameters if has_constructor else ()
        keywords = {old: new for old, new in renamed.items() if new in parameters}
        return renamed_keywords(**keywords)(cls) if keywords else cls

    return decorate


def deprecated_isinstance(base: type) -> Callable[[C], C]:
    """Return a decorator that makes every instance of `base` an instance of the decorated ABC.

    Programs for release cab5d88 expect every method to be a `Method` and every time model `Times`.
    Python caches the answer, so the warning appears once per class.
    """

    def decorate(cls: Any) -> Any:
        def subclasshook(queried: type, other: type) -> Any:
            if queried is not cls or cls in other.__mro__ or base not in other.__mro__[1:]:
                return NotImplemented
            warn_deprecated(
                f"Checking {other.__name__} against asgrad.{cls.__name__}",
                f"{base.__module__.rpartition('.')[0]}.{base.__name__}",
            )
            return True

        cls.__subclasshook__ = classmethod(subclasshook)
        return cls

    return decorate


def list_deprecated_members(cls: type) -> list[str]:
    """Return the names of the deprecated members of a class, including inherited ones."""
    members = (item for base in cls.__mro__ for item in vars(base).items())
    return [name for name, member in members if isinstance(member, _Alias | RemovedMember)]
