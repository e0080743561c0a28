"""How methods, recipe parts and time models of users' classes are built, and built again.

A value in a class body is the default of the inherited field with that name. To change a field,
`replace_keeping` calls the constructor again, and repeats the assignments that followed it.
"""

from __future__ import annotations

import inspect
from abc import ABCMeta
from collections.abc import Iterable
from dataclasses import fields, is_dataclass, replace
from typing import Any, NamedTuple, Protocol

from asgrad._base.annotations import get_signature
from asgrad._base.specs import (
    PASSED,
    SHOWN,
    differs,
    field_default,
    find_class_defaults,
    is_own_field,
)
from asgrad._base.subclasses import get_user_classes
from asgrad.errors import AsgradError

ASSIGNED = "_asgrad_assigned"
"""The attribute in which a user's dataclass has the names assigned since its construction."""
CONSTRUCTION = "_asgrad_construction"
RUNS = "_asgrad_runs"


class _Construction(NamedTuple):
    attributes: frozenset[str]
    """The names that the constructor set."""
    call: tuple[tuple[Any, ...], dict[str, Any]] | None
    """Its arguments, or None if its parameters are the fields."""


class Runs:
    """Holds the copy that ran last. An object shares it with the copies that have other fields."""

    last: Any = None

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return Runs, ()  # a run's state is neither sent to a worker nor copied into the next run


class ComponentType(type(Protocol)):  # type: ignore[misc]
    """Passes the values in the body of a user's class to the constructor, and records the call.

    Its base, a subclass of `ABCMeta`, lets a user's class also derive from a `Protocol`.
    """

    __instancecheck__ = ABCMeta.__instancecheck__
    __subclasscheck__ = ABCMeta.__subclasscheck__

    def __call__(cls, /, *arguments: Any, **options: Any) -> Any:
        if not get_user_classes(cls):
            return super().__call__(*arguments, **options)
        names = list(cls.__signature__.parameters) if is_dataclass(cls) else []
        defaults = find_class_defaults(cls)
        omitted = (defaults.keys() & names[len(arguments) :]) - options.keys()
        passed = {name: field_default(defaults[name]) for name in omitted}
        component = super().__call__(*arguments, **options, **passed)
        _check_class_values(component, {k: v for k, v in defaults.items() if k not in names})
        if isinstance(component, Component):
            attributes = vars(component)
            if hasattr(cls, "last_run"):
                attributes[RUNS] = Runs()
            if is_dataclass(cls):
                takes_fields = {*names} == {field.name for field in fields(cls) if field.init}
                call = None if takes_fields else (arguments, options)
                _record_passed(component, [*names[: len(arguments)], *options])
                attributes[CONSTRUCTION] = _Construction(frozenset(attributes), call)
                attributes[ASSIGNED] = ()
        return component

    @property
    def __signature__(cls: Any) -> inspect.Signature:  # `__call__` would hide the constructor's
        constructor = cls.__new__ if cls.__init__ is object.__init__ else cls.__init__
        if constructor is object.__new__:
            return inspect.Signature()
        signature = get_signature(constructor)
        return signature.replace(parameters=list(signature.parameters.values())[1:])


class Component(metaclass=ComponentType):
    """Base of methods, recipe parts and time models, which records assignments to them."""

    _asgrad_assigned = None  # see `ASSIGNED`

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if self._asgrad_assigned is not None and name not in self._asgrad_assigned:
            vars(self)[ASSIGNED] += (name,)


def _record_passed(component: Any, names: Iterable[str]) -> None:
    """Record the arguments for a user's own fields, and for `optimizer`, which has no mark."""
    cls = type(component)
    vars(component)[PASSED] = tuple(n for n in names if n == "optimizer" or is_own_field(cls, n))


def _check_class_values(component: Any, defaults: dict[str, Any]) -> None:
    """Raise if a constructor without a parameter for these `defaults` has ignored one of them."""
    for name, field in defaults.items():
        used = getattr(component, name, None)
        inherited = field_default(component.__dataclass_fields__[name])
        if differs(used, field_default(field)) and not differs(used, inherited):
            raise AsgradError(
                f"{type(component).__name__}: its __init__ ignores the value of {name} in the "
                f"class body; pass {name}= to super().__init__."
            )


def find_assigned(component: Any) -> dict[str, Any]:
    """Return the attributes, other than fields, that were assigned to a user's dataclass."""
    attributes = getattr(component, "__dict__", {}).copy()
    if CONSTRUCTION not in attributes:
        return {}
    # A frozen object is assigned to with `object.__setattr__`, which leaves no record.
    unrecorded = [
        name
        for name in attributes.keys() - attributes[CONSTRUCTION].attributes
        if name[0] != "_" and isinstance(getattr(type(component), name, None), int | float | str)
    ]
    names = {*attributes[ASSIGNED], *unrecorded} - {f.name for f in fields(component) if f.init}
    names.discard("__orig_class__")  # which `Generic` assigns
    return {name: value for name, value in attributes.items() if name in names}


def can_set(component: Any, name: str) -> bool:
    """Return True if the constructor of `component` accepts the field `name`."""
    parameters = get_signature(type(component)).parameters
    return name in parameters or any(p.kind is p.VAR_KEYWORD for p in parameters.values())


def replace_keeping[T](component: T, /, **changes: object) -> T:
    """Like `dataclasses.replace`, but repeat the assignments that followed the construction."""
    original: Any = component
    attributes = getattr(original, "__dict__", {})
    if CONSTRUCTION in attributes and attributes[CONSTRUCTION].call:
        clone: T = _repeat_call(original, changes)
    else:
        clone = replace(original, **changes)
    for name, value in find_assigned(original).items():
        if changes and value is not None and getattr(clone, name, None) is None:
            raise AsgradError(
                f"{type(clone).__name__}: {name} was assigned but has no default, so it may be "
                f"outdated once {', '.join(changes)} changes; give it a default in the class "
                "body, or make it a dataclass field or a cached_property."
            )
        object.__setattr__(clone, name, value)
        vars(clone)[ASSIGNED] += (name,)
    if PASSED in attributes:  # `replace` has passed all fields
        _record_passed(clone, dict.fromkeys([*attributes[PASSED], *changes]))
    vars(clone).update({name: attributes[name] for name in (RUNS, SHOWN) if name in attributes})
    return clone


def _repeat_call(component: Any, changes: dict[str, object]) -> Any:
    """Call a constructor that has other parameters than the fields again, with `changes`."""
    cls, attributes = type(component), vars(component)
    arguments, options = attributes[CONSTRUCTION].call
    parameters = get_signature(cls).parameters.values()
    names = [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]
    if len(arguments) <= len(names):
        arguments, options = (), dict(zip(names, arguments, strict=False)) | options
    assigned = [f.name for f in fields(cls) if f.init and f.name in attributes[ASSIGNED]]
    changes = {name: getattr(component, name) for name in assigned} | {
        name: value
        for name, value in changes.items()
        if can_set(component, name) or differs(value, getattr(component, name))
    }
    try:
        return cls(*arguments, **options | changes)
    except TypeError as error:
        raise AsgradError(
            f"{cls.__name__}: to set {', '.join(changes)}, its constructor is called again, which "
            f"fails ({error}); accept that argument, or use @dataclass instead of __init__."
        ) from error
