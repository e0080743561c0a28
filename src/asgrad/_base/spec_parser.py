"""Construction of objects from spec strings such as "ringmaster:max_delay=8,stop_stale=true"."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from types import ModuleType
from typing import Any

from asgrad._base.catalog import catalogue, exporting_package
from asgrad._base.plugins import add_plugin_hint
from asgrad._base.private_text import is_tag
from asgrad._base.specs import field_default, get_fields, parse_value, split, unquote
from asgrad._base.subclasses import find_user_class, warn_of_shadowed_class
from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    check_type,
    describe_error,
    short_repr,
    unknown_name_error,
)

_TEXT_TYPES = (str, str | None, "str", "str | None")
_ACCEPTED_TYPES: dict[Any, tuple[str, Any]] = {
    "int": ("an integer", int),
    "float": ("a number", int | float),
    "bool": ("true or false", bool),
}
"""The description and the accepted Python types for each field annotation that is checked."""
_LIST_HINT = "Separate list items with /, as in 1/2/5."


def build(kind: str, package: ModuleType, text: str, bases: Iterable[type] = ()) -> Any:
    """Build the object that a spec string such as "top-k:k=10" describes.

    Parameters
    ----------
    kind : str
        The kind of object, for error messages: "method", "worker times", ...
    package : module
        The package that exports the classes.
    text : str
        "name" or "name:parameter=value,parameter=value". The first parameter's name may be omitted.
        A list of numbers is written 1/2/5. A string may be quoted as in JSON, and must be if it
        contains commas. A value that is itself a spec comes last, followed by its parameters.
    bases : iterable of type, optional
        A name that the package lacks is looked up among the user's subclasses of these.

    Raises
    ------
    AsgradError
        If the name or a parameter is unknown, or a value is invalid.
    """
    classes = catalogue(package)
    name = text.partition(":")[0].strip()
    cls = classes.get(name) or find_user_class(bases, name)
    if cls is None:
        raise add_plugin_hint(unknown_name_error(kind, name, classes))
    warn_of_shadowed_class(bases, name, cls)
    return build_instance(kind, cls, text, package)


def build_instance(kind: str, cls: type, text: str, package: ModuleType | None = None) -> Any:
    """Like `build`, for the class `cls` that the name in `text` stands for."""
    values = _parse_arguments(kind, package or exporting_package(cls), text, cls)
    hint = f" {_LIST_HINT}" if "|" in text else ""
    try:
        instance = cls(**values)
    except ArgumentTypeError as error:
        raise AsgradError(f"{kind} {short_repr(text)}: {error}{hint}") from error
    except AsgradError as error:
        raise type(error)(f"{error}{hint}") from error
    except Exception as error:  # a missing argument, or a user-defined class's own check
        raise AsgradError(f"{kind} {short_repr(text)}: {describe_error(error)}") from error
    types = {field.name: getattr(field.type, "__name__", field.type) for field in get_fields(cls)}
    for key, value in values.items():  # user-defined classes rarely validate their arguments
        expected, accepted = _ACCEPTED_TYPES.get(types[key], ("", object))
        is_bool_for_number = isinstance(value, bool) and accepted not in (bool, object)
        if not isinstance(value, accepted) or is_bool_for_number:
            raise AsgradError(
                f"{kind} {short_repr(text)}: {key} must be {expected}, got {short_repr(value)}."
            )
    return instance


def get_first_parameter(cls: type) -> str:
    """Return the field that a value without a name sets. An aggregator's own come first."""
    names = [field.name for field in get_fields(cls)]
    return min(names, key=lambda name: name in getattr(cls, "_client_options", ()))


def _parse_arguments(kind: str, package: ModuleType, text: str, cls: type) -> dict[str, Any]:
    """Return the keyword arguments for `cls` in the spec string `text`."""
    name, _, arguments = text.partition(":")
    name, prefix = name.strip(), f"{kind} {short_repr(text)}"
    defaults = {field.name: field_default(field) for field in get_fields(cls)}
    strings = [field.name for field in get_fields(cls) if field.type in _TEXT_TYPES]
    optional = [field.name for field in get_fields(cls) if "None" in str(field.type)]
    items = [item.strip() for item in split(arguments, ",") if item.strip()]
    if items and not defaults:
        hint = "" if dataclasses.is_dataclass(cls) else "; make the class a dataclass"
        raise AsgradError(f"{prefix}: {name} takes no parameters{hint}.")
    values: dict[str, Any] = {}
    if hasattr(cls, "_split_spec"):  # a link parses its time model, which may be a file or a number
        items, model = cls._split_spec(text)
        values = {"times": model} if model else {}
    while items:
        item = items.pop(0)
        key, equals, value = (token.strip() for token in item.partition("="))
        if item.startswith('"') or (not values and ":" in key):  # as in d-psgd:torus:rows=4
            key, equals = "", ""
        if not equals and not values:
            key, equals, value = get_first_parameter(cls), "=", item
        if not equals:
            hint = "" if isinstance(parse_value(item), str) else f" {_LIST_HINT}"
            raise AsgradError(
                f"{prefix}: write parameters as name=value, got {short_repr(item)}.{hint}"
            )
        if key not in defaults:
            raise unknown_name_error(f"parameter of {name}", key, defaults)
        if key in values:
            raise AsgradError(f"{prefix}: {key} must be given once, got it twice.")
        if is_tag(unquote(value)):
            raise AsgradError(f"{prefix}: this label hides the text of {key}; pass the object.")
        if key in strings:
            values[key] = unquote(value)
        elif key in optional and value == "None":  # as in the label of Learner(overlap=None)
            values[key] = None
        # "sqrt" can be a scale or a time model. A nested spec takes all remaining parameters.
        elif dataclasses.is_dataclass(defaults[key]) and (
            value.partition(":")[0] in catalogue(package)
        ):
            values[key] = build(kind, package, ",".join([value, *items]))
            items = []
        else:
            values[key] = parse_value(value)
    return values


def resolve(caller: str, parameter: str, spec: object, kind: type, example: str) -> Any:
    """Return `spec` if it is an instance of `kind`, or build one if it is a string.

    Parameters
    ----------
    caller, parameter : str
        The names of the function and its argument, for error messages.
    spec : str or object
        The value of the argument.
    kind : type
        The required base class. Names are looked up in the package that defines it.
    example : str
        Code that creates a valid object, for error messages.
    """
    if isinstance(spec, str):
        return build(parameter, exporting_package(kind), spec, [kind])
    check_type(caller, parameter, spec, kind, example)
    return spec
