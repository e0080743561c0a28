"""The fields of any object as plain values, each marked as given, tuned or default."""

from __future__ import annotations

import math
import os
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, is_dataclass
from enum import Enum
from numbers import Integral, Real
from typing import Any, NamedTuple

import numpy as np

from asgrad._base.named_function import NamedFunction
from asgrad._base.private_text import hide, hide_unless_word, is_private
from asgrad._base.specs import field_default, format_value, get_fields, is_own_field, label_name

GIVEN = "given"
TUNED = "tuned"
DEFAULT = "default"
_MAX_LISTED = 100  # entries of an array, a list or a mapping
_MAX_DEPTH = 2
_MAX_NUMBER_LENGTH = 12  # characters; a longer number was computed, not typed

TextFilter = Callable[[str], str]
"""Returns what is recorded of a text; `str` keeps all of it."""


class Setting(NamedTuple):
    """The value of one field."""

    value: Any
    """None, a bool, a finite number, a string, or a list of them."""
    source: str = ""
    """`GIVEN`, `TUNED` or `DEFAULT`; empty for a measurement, or if it is unknown."""
    title: str = ""
    """Its name next to a table of results; empty if only the full record has it."""


@dataclass(frozen=True)
class Component:
    """The settings of one object, such as a problem or an optimizer."""

    role: str
    name: str
    settings: dict[str, Setting] = field(default_factory=dict)

    @property
    def values(self) -> dict[str, Any]:
        """The value of each setting."""
        return {name: setting.value for name, setting in self.settings.items()}


def to_plain(value: Any, depth: int = 0, show: TextFilter = str) -> Any:
    """Return `value` in a form that JSON keeps. Data and code are described, and never run."""
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, Enum | NamedFunction):
        return value.name
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, Integral):
        return int(value)
    if isinstance(value, Real):
        return float(value) if math.isfinite(value) else str(float(value))
    if isinstance(value, str | os.PathLike):
        return show(str(value))
    if isinstance(value, np.ndarray):
        is_short = value.ndim <= 1 and value.size <= _MAX_LISTED
        return to_plain(value.tolist(), depth, show) if is_short else describe_object(value)
    if isinstance(value, tuple) and all(isinstance(item, Real) for item in value):
        return [to_plain(item) for item in value]  # one number per worker
    if isinstance(value, list | tuple | dict) and len(value) <= _MAX_LISTED and depth < _MAX_DEPTH:
        if isinstance(value, dict):
            return [_format_entry(key, item, depth + 1, show) for key, item in value.items()]
        return [to_plain(item, depth + 1, show) for item in value]
    return describe_object(value)


def _format_entry(key: object, value: object, depth: int, show: TextFilter) -> str:
    """Return an entry of a dictionary as "key=value"."""
    show_value = hide if show is not str and is_private(str(key)) else show
    name = key if isinstance(key, Real) else show(str(key))
    return f"{name}={format_plain(to_plain(value, depth, show_value))}"


def choose_filter(owner: object, name: str, outer: TextFilter = str) -> TextFilter:
    """Return the filter for the attribute `name` of `owner`, which is itself under `outer`."""
    if outer is hide or (outer is str and not is_own_field(type(owner), name)):
        return outer
    return hide if is_private(name, owner) else hide_unless_word


def describe_object(value: object) -> str:
    """Return a placeholder for data or code, such as "<array 160×8>" or "<cross_entropy>"."""
    if isinstance(value, np.ndarray):
        return f"<array {'×'.join(map(str, value.shape))}>"
    name = getattr(value, "__name__", None) if callable(value) else None
    return f"<{str(name or type(value).__name__).strip('<>')}>"


def format_plain(value: Any) -> str:
    """Return a result of `to_plain` as text."""
    if isinstance(value, list):
        return "/".join(map(format_plain, value)) or "()"
    if value is None or value == "":
        return "unset"
    if isinstance(value, float) and len(str(value)) > _MAX_NUMBER_LENGTH:
        return f"{value:.6g}"
    return value if isinstance(value, str) else format_value(value)


def format_values(values: Mapping[str, Any], separator: str = ", ") -> str:
    """Return plain `values` as "a=1, b=2"."""
    return separator.join(f"{name}={format_plain(value)}" for name, value in values.items())


def make_setting(value: object, default: object, show: TextFilter = str) -> Setting:
    """Return `value`, marked by whether it equals `default`."""
    source = DEFAULT if to_plain(value) == to_plain(default) else GIVEN
    return Setting(to_plain(value, show=show), source)


def read_fields(component: object, outer: TextFilter = str) -> dict[str, Setting]:
    """Return the fields of a dataclass. Those of a nested one are named as in "times.scale"."""
    settings = {}
    for item in get_fields(component):
        if item.name == "name" or not item.init:
            continue
        value = getattr(component, item.name)
        default = field_default(item)
        show = choose_filter(component, item.name, outer)
        if is_dataclass(value) and not isinstance(value, type):
            settings[item.name] = make_setting(label_name(value), label_name(default), show)
            settings |= {f"{item.name}.{name}": s for name, s in read_fields(value, show).items()}
        else:
            settings |= read_value(item.name, value, default, show)
    return settings


def read_value(name: str, value: object, default: object, show: TextFilter) -> dict[str, Setting]:
    """Return the setting `name`, with a checksum if it has too many numbers to list."""
    settings = {name: make_setting(value, default, show)}
    if checksum := _compute_checksum(value):
        settings[f"{name} checksum"] = Setting(checksum)
    return settings


def _compute_checksum(value: object) -> str:
    """Return a checksum of numbers that `to_plain` does not list; otherwise ""."""
    if isinstance(value, list) and all(isinstance(item, Real) for item in value):
        value = np.array(value)
    if not isinstance(value, np.ndarray) or value.dtype.kind not in "biuf":
        return ""
    is_listed = not isinstance(to_plain(value), str)
    return "" if is_listed else f"crc32:{zlib.crc32(np.ascontiguousarray(value).data):08x}"


def is_active_number(value: object) -> bool:
    """Return True for a number other than 0, which by convention switches an option off."""
    return type(value) in (int, float) and value != 0


def keep_shared(components: Sequence[Component]) -> Component | None:
    """Return the settings on which all `components` agree; None if their names differ."""
    first = components[0]
    if any(other.name != first.name for other in components):
        return None
    shared = {
        name: setting
        for name, setting in first.settings.items()
        if all(other.settings.get(name) == setting for other in components)
    }
    return Component(first.role, first.name, shared)
