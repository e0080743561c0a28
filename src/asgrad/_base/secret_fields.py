"""Matching a label that hides a secret field with a stored label that has its text."""

from __future__ import annotations

import re
from copy import copy
from dataclasses import fields, is_dataclass
from typing import Any

from asgrad._base.private_text import tag_text
from asgrad._base.specs import SHOWN, format_value, is_secret

_HIDDEN = re.compile(r'(?<=[:,])(\w+=)"(<text \w+>)"')
_END = r"(?=[,+@\n]|$)"


def hide_like(stored: str, current: str) -> str:
    """Return the label `stored` with the tags of `current` in place of the texts that they hide."""
    for hidden in _HIDDEN.finditer(current):
        key, tag = hidden.groups()
        for rest in re.findall(f"(?<=[:,]{key})(?=(.*))", stored):
            for text in (rest[: end.start()] for end in re.finditer(_END, rest)):
                if tag_text(text) == tag:
                    stored = stored.replace(key + text, hidden[0])
    return stored


def is_same_label(stored: str, current: str) -> bool:
    """Return True if two labels are equal, although `stored` may have the text of a secret."""
    return hide_like(stored, current) == current


def show_like(item: Any, stored: str) -> Any:
    """Return `item` with labels that show those secrets which the labels in `stored` have.

    `item` is a recipe, worker times, or a container of them. A resumed comparison needs this,
    because its labels are the keys of its files.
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
