"""Syntax of spec strings such as "ringmaster:max_delay=8": splitting, values and labels."""

from __future__ import annotations

import dataclasses
import inspect
import json
import math
import re
from contextlib import suppress
from copy import copy
from functools import cached_property
from numbers import Integral, Real
from typing import Any

import numpy as np

from asgrad._base.annotations import get_annotated_names
from asgrad._base.defaults import get_marked, is_default
from asgrad._base.private_text import has_secret, is_private, tag_text
from asgrad._base.subclasses import (
    get_base_package,
    get_user_classes,
    has_inherited_name,
)

SHOWN = "_shown_secrets"
"""The attribute with the secret fields that a label shows, because a stored run has their text."""
PASSED = "_asgrad_passed"
"""The attribute with the fields that a user's own constructor received, which are not tuned."""
_NOT_RENAMED = ("asgrad.methods.memory", "asgrad.training", "asgrad.training.elastic")
"""The packages whose labels replays never parse."""
_QUOTED = r'"(?:[^"\\]|\\.)*"'
ADDRESS = re.compile(r"\b0x[0-9A-Fa-f]+")
"""Matches the address in the default text of a function or an object."""
ORIGINAL_ADDRESSES: dict[int, tuple[object, str]] = {}
"""In a worker process, by ID: a copy, and the address by which labels name its original."""


def split(text: str, separator: str) -> list[str]:
    """Split `text` at the regular expression `separator`, except inside double quotes."""
    segments, start = [], 0
    for match in re.finditer(f"{_QUOTED}|(?P<separator>{separator})", text):
        if match["separator"] is not None:
            segments.append(text[start : match.start()])
            start = match.end()
    return [*segments, text[start:]]


def label(component: object, *, given: bool = False) -> str:
    """Return an object's name and non-default parameters as a string, such as "top-k:k=10".

    With `given`, it also has the main parameters that the user set to their default values.
    """
    name, stated = label_name(component), getattr(component, "_stated_if_given", ())
    parameters = [
        f"{field.name}={format_field(component, field.name)}"
        for field in get_fields(component)
        if field.name != "name"
        # With init=False, a field may be set only in the copy on which a run works.
        and (field.init or field.name in vars(component) or hasattr(type(component), field.name))
        and hasattr(component, field.name)
        and (
            differs(getattr(component, field.name), field_default(field))
            or ((given or field.name in stated) and is_given(component, field.name))
        )
    ]
    return f"{name}:{','.join(parameters)}" if parameters else name


def is_given(component: object, name: str) -> bool:
    """Return True if `component` has a field `name` that the user is known to have set."""
    field = next((field for field in get_fields(component) if field.name == name), None)
    if field is None or is_default(value := get_marked(component, name)):
        return False
    is_passed = value is not None and name in getattr(component, PASSED, ())
    is_passed = is_passed and is_own_field(type(component), name)
    return is_passed or is_default(field.default) or differs(value, field_default(field))


def is_momentum(name: str) -> bool:
    """Return True for the name of a field that `compare` tunes as a momentum."""
    return name.rpartition("_")[2] == "momentum"


def format_field(component: object, name: str) -> str:
    """Return a field's value as a label has it. A tag stands for a secret, such as a token."""
    text = format_value(getattr(component, name, None))
    is_hidden = is_secret(component, name) and name not in vars(component).get(SHOWN, ())
    return format_value(tag_text(text)) if is_hidden else text


def is_secret(component: object, name: str) -> bool:
    """Return True if a field that a user's class adds holds text that must not be shown."""
    value = getattr(component, name, None)
    return is_own_field(type(component), name) and has_secret(value, is_private(name, component))


def is_own_field(cls: type, name: str) -> bool:
    """Return True if `cls` is a user's class, and does not inherit the field `name` from asgrad."""
    own = get_user_classes(cls)
    inherited = (
        getattr(base, "__dataclass_fields__", ()) for base in cls.__mro__ if base not in own
    )
    return bool(own) and not any(name in names for names in inherited)


def differs(value: Any, default: Any) -> bool:
    """Return True if two values of a field, which may be arrays, are not equal."""
    if any(isinstance(each, np.ndarray) and each.size != 1 for each in (value, default)):
        return not np.array_equal(value, default)
    return bool(value != default)


def label_name(component: object) -> str:
    """Return the name with which the label of `component` begins.

    A user's subclass of a built-in class has its class name unless it sets `name`, because a stored
    label would otherwise be read as the built-in class. A time model has both, as in "Mine(fixed)".
    """
    cls = type(component)
    # The name is read from the instance, since __init__ may set it.
    name = str(getattr(component, "name", "") or cls.__name__)
    if not has_inherited_name(cls) or name != cls.name:  # type: ignore[attr-defined]
        return name
    package = get_base_package(cls)
    if package == "asgrad.times":
        return f"{cls.__name__}({name})"
    return name if package in _NOT_RENAMED else cls.__name__


def without_folders(label: object) -> str:
    """Remove the folders from the absolute paths in a label such as that of a time model.

    A resumed run must have the same label, but its files may have moved.
    """
    root = r"(?:[A-Za-z]:)?[/\\]"
    quoted, plain = rf'"{root}(?:[^"]*[/\\])?([^"]*)"', rf'{root}(?:[^,"=+]*[/\\])?'
    return re.sub(rf"(?<==)(?:{quoted}|{plain})", r"\1", str(label))


def get_fields(component: object) -> tuple[dataclasses.Field, ...]:
    """Return the fields of a dataclass or of its instance; other objects have none."""
    if not dataclasses.is_dataclass(component):
        return ()
    changed = find_class_defaults(component if isinstance(component, type) else type(component))
    return tuple(changed.get(field.name, field) for field in dataclasses.fields(component))


def find_class_defaults(cls: type) -> dict[str, dataclasses.Field]:
    """Return the inherited fields to which the body of a user's class gives another default."""
    own = get_user_classes(cls)
    changed = {}
    for field in dataclasses.fields(cls) if own and dataclasses.is_dataclass(cls) else ():
        owner = next((base for base in cls.__mro__ if _mentions(base, field.name)), None)
        if owner not in own or _declares(owner, field.name) or not field.init:
            continue
        value = getattr(owner, field.name)
        if not (inspect.isdatadescriptor(value) or isinstance(value, cached_property)):
            given = (
                value if isinstance(value, dataclasses.Field) else dataclasses.field(default=value)
            )
            new = changed[field.name] = copy(field)
            new.default, new.default_factory = given.default, given.default_factory
    return changed


def _mentions(cls: type, name: str) -> bool:
    return name in vars(cls) or _declares(cls, name)


def _declares(cls: Any, name: str) -> bool:
    """Return True if `cls` itself is decorated as a dataclass, and annotates `name`."""
    return "__dataclass_fields__" in vars(cls) and name in get_annotated_names(cls)


def field_default(field: dataclasses.Field) -> Any:
    """Return the default of a dataclass field."""
    factory = field.default_factory
    # In a class that was pickled by value, `dataclasses.MISSING` is another object.
    return factory() if callable(factory) else field.default


def format_value(value: object) -> str:
    """Format a parameter value so that `parse_value` reads it back."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, np.ndarray) and value.size > 1:  # `str` would omit some
        value = tuple(value.ravel().tolist())
    if isinstance(value, tuple):
        return _restore_addresses("/".join(map(repr, value))) + "/" * (len(value) == 1)
    if isinstance(value, str):
        is_plain = re.fullmatch(r"[\w./~@%:=-]+", value)  # excludes "+", which joins recipe parts
        return value if is_plain else json.dumps(value, ensure_ascii=False)
    if isinstance(value, Real) and not isinstance(value, Integral):
        return str(float(value))  # the exact value, also of a float32
    return label(value) if dataclasses.is_dataclass(value) else _restore_addresses(str(value))


def _restore_addresses(text: str) -> str:
    return ADDRESS.sub(lambda m: ORIGINAL_ADDRESSES.get(int(m[0], 16), (None, m[0]))[1], text)


def unquote(text: str) -> str:
    """Decode `text` if it is a JSON string in double quotes, else return it unchanged."""
    with suppress(ValueError):
        if text.startswith('"'):
            return str(json.loads(text))
    return text


def parse_value(text: str) -> bool | int | float | tuple[float, ...] | str:
    """Parse a parameter value: true, false, a number, numbers joined by /, or else a string.

    A list with a single number ends with a slash.
    """
    if text.startswith('"'):
        return unquote(text)
    if text.lower() in ("true", "false"):
        return text.lower() == "true"
    with suppress(ValueError):
        return _parse_number(text)
    items = text.split("/")
    if len(items) > 1:
        items = items[:1] if items[1:] == [""] else items
        with suppress(ValueError):
            return tuple(_parse_number(item) for item in items)
    return text


def _parse_number(text: str) -> int | float:
    """Parse a number. Integers stay integers, unless they overflow a float and become infinite."""
    number = float(text)
    if math.isfinite(number):
        with suppress(ValueError):
            return int(text)
    return number
