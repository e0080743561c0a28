"""Deprecated names of attributes and methods."""

from __future__ import annotations

from typing import Any, TypeVar

from asgrad._compat.parameters import RENAMED as RENAMED_KEYWORDS
from asgrad._compat.warn import warn_deprecated

C = TypeVar("C", bound=type)

RENAMED: dict[str, dict[str, str]] = {
    "Encoder": {"is_certain": "is_deterministic", "strays": "local_drift"},
    "Gossip": {"n_told": "n_sent", "outlasts": "fault_tolerant"},
    **{
        name: RENAMED_KEYWORDS[name]
        for name in ("LinearModel", "Ray", "SharedMemory", "SuperNodes", "Threads")
    },
}
"""For each class, the current name of each deprecated member."""


class _Alias:
    """A descriptor that forwards reads and writes of a deprecated member to the current one."""

    def __init__(self, owner: type, old: str, new: str) -> None:
        self._owner, self._old, self._new = owner, old, new

    def __get__(self, instance: Any, cls: type) -> Any:
        warn_deprecated(f"{self._owner.__name__}.{self._old}", self._new)
        target = cls if instance is None else instance
        for base in cls.__mro__:
            if self._old in vars(base) and vars(base)[self._old] is not self:
                # Reached through super() in an override of the old name, which also serves as the
                # new name. Continue behind the last such override to avoid endless recursion.
                target = super(base, cls if instance is None else instance)
        return getattr(target, self._new, self) if instance is None else getattr(target, self._new)

    def __set__(self, instance: Any, value: Any) -> None:
        warn_deprecated(f"{self._owner.__name__}.{self._old}", self._new)
        setattr(instance, self._new, value)


def has_deprecated_members(cls: C) -> C:
    """Add the deprecated members that `RENAMED` lists for a class.

    A user-defined subclass that overrides a deprecated member also overrides the current one.
    """
    renamed = RENAMED[cls.__name__]
    for old, new in renamed.items():
        setattr(cls, old, _Alias(cls, old, new))
    original = vars(cls).get("__init_subclass__")

    def init_subclass(subclass: type, **options: Any) -> None:
        for old, new in renamed.items():
            # The override may also come from a mixin that precedes asgrad's class.
            owner = next(b for b in subclass.__mro__ if old in vars(b) or new in vars(b))
            if owner is not cls and new not in vars(owner):
                warn_deprecated(f"{subclass.__name__}.{old}", new)
                setattr(subclass, new, vars(owner)[old])
        if original is None:
            super(cls, subclass).__init_subclass__(**options)  # type: ignore[arg-type]
        else:
            original.__func__(subclass, **options)

    cls.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment, arg-type]
    return cls
