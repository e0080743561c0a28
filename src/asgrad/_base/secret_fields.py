"""Matching a label that hides a secret field with a stored label that has its text."""

from __future__ import annotations

import re
from collections.abc import Mapping
from copy import copy
from dataclasses import fields, is_dataclass
from typing import Any

from asgrad._base.private_text import tag_text
from asgrad._base.specs import SHOWN, format_field, format_value, is_secret

_HIDDEN = re.compile(r'(?<=[:,])(\w+=)"(<text \w+>)"')
_END = r"(?=[,+@\n]| \(|$)"


def hide_like(stored: str, current: str) -> str:
    """Return the label `stored` with the tags of `current` in place of the texts that they hide."""
    for hidden in _HIDDEN.finditer(current):
        key, tag = hidden.groups()
        for rest in re.findall(f"(?<=[:,]{key})(?=(.*))", stored):
            for text in (rest[: end.start()] for end in re.finditer(_END, rest)):
                if tag_text(text) == tag:
                    stored = re.sub(re.escape(key + text) + _END, hidden[0], stored)
    return stored


def hide_within(stored: Any, current: str) -> Any:
    """Apply `hide_like` to every text and key in `stored`, a value that was read from JSON."""
    if isinstance(stored, dict):
        return {hide_like(key, current): hide_within(item, current) for key, item in stored.items()}
    if isinstance(stored, list):
        return [hide_within(item, current) for item in stored]
    return hide_like(stored, current) if isinstance(stored, str) else stored


def format_secrets(item: Any) -> str:
    """Return the secret fields of `item` as its labels have them; see `show_like` for `item`."""
    if isinstance(item, list | tuple | Mapping):
        return "".join(map(format_secrets, item.values() if isinstance(item, Mapping) else item))
    if isinstance(item, type) or not is_dataclass(item):
        return ""
    return "".join(
        f",{name}={format_field(item, name)}"
        if is_secret(item, name)
        else format_secrets(getattr(item, name))
        for name in (field.name for field in fields(item) if field.init)
    )


def is_same_label(stored: str, current: str) -> bool:
    """Return True if two labels are equal, although `stored` may have the text of a secret."""
    return hide_like(stored, current) == current


def show_like(item: Any, stored: str) -> Any:
    """Return `item` with labels that show those secrets which the labels in `stored` have.

    `item` is a recipe, worker times, or a container of them. A resumed sweep needs this, because
    its finished points keep their files, in which labels are the keys.
    """
    if type(item) in (list, tuple, dict):
        keys = list(item if isinstance(item, dict) else range(len(item)))
        values = {key: show_like(item[key], stored) for key in keys}
        if all(values[key] is item[key] for key in keys):
            return item
        return values if isinstance(item, dict) else type(item)(values.values())
    if isinstance(item, type) or not is_dataclass(item):
        return item
    changes: dict[str, Any] = {}
    for name in (field.name for field in fields(item) if field.init):
        value = getattr(item, name)
        if is_secret(item, name):
            if re.search(f"[:,]{name}={re.escape(format_value(value))}{_END}", stored):
                changes[SHOWN] = (*changes.get(SHOWN, ()), name)
        elif (shown := show_like(value, stored)) is not value:
            changes[name] = shown
    clone = copy(item) if changes else item
    for name, value in changes.items():
        vars(clone)[name] = value
    return clone
