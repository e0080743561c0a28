"""Fields that a released dataclass gained, and whose names a user's subclass may already use.

Such a name remains the subclass's own: it keeps its position and its value, and sets no option.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from dataclasses import Field, dataclass, field
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type)
_ADDED = "added"
_LAZILY: dict[str, Any] = {"format": 3} if sys.version_info >= (3, 14) else {}  # as forward refs


def added_field(default: object) -> Any:
    """Return a keyword-only field of a `HasAddedFields`. Read it with `get_option`."""
    return field(default=default, kw_only=True, metadata={_ADDED: True})


def get_redefined(component: object) -> dict[str, Field]:
    """Return the added fields whose names a subclass has taken, by name."""
    owner: Any = component
    assigned = {n: owner.__dataclass_fields__[n] for n in getattr(owner, "_assigned_names", ())}
    return getattr(owner, "_redefined_fields", {}) | assigned


def yields_assigned_names(cls: _Class) -> _Class:
    """Let a subclass of the frozen `cls` also take an added name with ``self.name = value``.

    `object.__setattr__` sets the option instead, because the inherited constructor calls it too.
    """
    frozen: Any = cls.__setattr__

    def assign(self: Any, name: str, value: object) -> None:
        replaced = self.__dataclass_fields__.get(name)
        if type(self).__init__ is vars(cls)["__init__"] or not (
            replaced and _ADDED in replaced.metadata
        ):
            frozen(self, name, value)
            return
        if name not in self._redefined_fields:  # the inherited constructor may run afterward
            setattr(type(self), name, _OwnMember(replaced.default, replaced))
        names = tuple(sorted({*getattr(self, "_assigned_names", ()), name}))
        vars(self).update({name: value, "_assigned_names": names})

    type.__setattr__(cls, "__setattr__", assign)
    return cls


def set_only_by_constructor(*names: str) -> Callable[[_Class], _Class]:
    """Decorate a frozen dataclass, so that a subclass takes these added `names` by any assignment.

    Unlike `yields_assigned_names`, this includes `object.__setattr__` and `__post_init__`.
    It does not suit a released field, whose option users may set that way.
    """

    def decorate(cls: _Class) -> _Class:
        owner: Any = cls
        frozen = owner.__setattr__
        members = {name: _SetOnce(owner.__dataclass_fields__[name]) for name in names}

        def assign(self: Any, name: str, value: object) -> None:
            if name in members and type(self) is not cls:
                super(owner, self).__setattr__(name, value)  # as `frozen` does for other names
                members[name].give_up(self)
            else:
                frozen(self, name, value)

        type.__setattr__(cls, "__setattr__", assign)
        for name in members.keys() & vars(cls):
            setattr(cls, name, members[name])
        return cls

    return decorate


def set_field(component: object, name: str, value: object) -> None:
    """Set a field of the frozen `component` as its constructor would."""
    if isinstance(inspect.getattr_static(type(component), name, None), _SetOnce):
        vars(component).pop(name, None)
    object.__setattr__(component, name, value)


def list_omitted(component: object) -> set[str]:
    """Return the unset fields of `set_only_by_constructor` that a subclass's constructor lacks."""
    cls = type(component)
    names = {
        name
        for name, each in getattr(cls, "__dataclass_fields__", {}).items()
        if isinstance(inspect.getattr_static(cls, name, None), _SetOnce)
        and getattr(component, name) == each.default
    }
    return names and names - inspect.signature(cls).parameters.keys()


def get_option(component: object, name: str) -> Any:
    """Return the value of the added field `name`; its default if a subclass has taken the name."""
    redefined = get_redefined(component)
    return redefined[name].default if name in redefined else getattr(component, name)


class HasAddedFields:
    """Mixin of the dataclasses that have an `added_field`."""

    _redefined_fields: dict[str, Field]

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        added: dict[str, Field] = {}
        order = []
        cls._redefined_fields = {}
        for base in reversed(cls.__mro__):
            names = inspect.get_annotations(base, **_LAZILY)
            members = vars(base).keys() - vars(base).get("__slots__", ())
            cls._redefined_fields |= {n: added[n] for n in added if n in names or n in members}
            fields = vars(base).get("__dataclass_fields__", {})
            new = {n: fields[n] for n in names if n in fields and _ADDED in fields[n].metadata}
            added |= new
            order += [n for n in names if n not in new and (n in fields or base is cls)]
        if not cls._redefined_fields:
            return
        if _LAZILY and not names and "__firstlineno__" not in vars(cls):  # no `class` statement
            # `make_dataclass` annotates the class later, but its defaults are in the same order.
            order += [name for name in vars(cls) if not name.startswith(("__", "_redefined_"))]
        for name, replaced in cls._redefined_fields.items():
            member = inspect.getattr_static(cls, name)
            if not (isinstance(member, Field | _OwnMember) or inspect.ismemberdescriptor(member)):
                setattr(cls, name, _OwnMember(member, replaced))
        # `dataclass` orders fields by their first mention, starting from the last base class.
        first: Any = dataclass(frozen=True)(type("_FieldOrder", (), {}))
        for name in order:
            first.__dataclass_fields__[name] = mention = field(init=False)
            mention.name = name
        cls.__bases__ += (first,)


class _SetOnce:
    """An added field whose second value shows that the name is the subclass's own.

    The class remembers this, because `dataclasses.replace` passes that value to the constructor.
    """

    def __init__(self, added: Field):
        self._added = added

    def __get__(self, instance: object, cls: Any) -> Any:
        name = self._added.name
        if name in getattr(instance, "_assigned_names", ()):  # it may come from another process
            cls._redefined_fields[name] = self._added
        return getattr(instance, "__dict__", {}).get(name, self._added.default)

    def __set__(self, instance: Any, value: object) -> None:
        name, values = self._added.name, vars(instance)
        if values.get(name, value) is not value or name in instance._redefined_fields:
            self.give_up(instance)
        if name not in values or value is not self._added.default:  # the constructor may run last
            values[name] = value

    def give_up(self, instance: Any) -> None:
        """Leave the name to `instance` and its class."""
        name = self._added.name
        instance._redefined_fields[name] = self._added
        names = {*getattr(instance, "_assigned_names", ()), name}
        vars(instance)["_assigned_names"] = tuple(sorted(names))


class _OwnMember:
    """A class attribute that the constructor must not hide with the `replaced` field's default."""

    def __init__(self, member: Any, replaced: Field):
        self._member = member
        self._replaced = replaced

    def __get__(self, instance: object, cls: type) -> Any:
        if instance is not None and self._replaced.name in vars(instance):
            return vars(instance)[self._replaced.name]
        member = self._member
        return member.__get__(instance, cls) if hasattr(member, "__get__") else member

    def __set__(self, instance: Any, value: object) -> None:
        name = self._replaced.name
        is_own_field = instance.__dataclass_fields__[name] is not self._replaced
        if is_own_field or value is not self._replaced.default:
            vars(instance)[name] = value
