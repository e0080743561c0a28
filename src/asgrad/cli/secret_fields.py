"""Refusing secrets in typed recipes, which a run would store in its config.toml."""

from __future__ import annotations

import re
from collections.abc import Iterator

from asgrad._base.catalog import PLUGIN_CLASSES
from asgrad._base.private_text import is_private
from asgrad._base.spec_parser import get_first_parameter
from asgrad._base.specs import get_fields, is_own_field, parse_value, split
from asgrad.errors import AsgradError


def reject_secrets(settings: object) -> None:
    """Raise if a text within `settings` gives text to a secret field of a plugin's class."""
    classes = {name: cls for each in PLUGIN_CLASSES.values() for name, cls in each.items()}
    for text in _list_texts(settings):
        for name, cls in classes.items():
            for arguments in re.findall(rf'(?<![\w-]){re.escape(name)}:((?:"[^"]*"|[^+])*)', text):
                for key, value in _list_arguments(cls, arguments):
                    is_text = any(isinstance(parse_value(x), str) for x in value.split("|") if x)
                    if is_text and is_own_field(cls, key) and is_private(key, cls):
                        raise AsgradError(
                            f"{name}: {key} is a secret field, and a run stores the options that "
                            "you type; let the class read it from an environment variable, or "
                            "rename the field if it is no secret."
                        )


def _list_arguments(cls: type, arguments: str) -> Iterator[tuple[str, str]]:
    for index, item in enumerate(split(arguments, ",")):
        if named := re.fullmatch(r"\s*(\w+)\s*=(.*)", item):
            yield named[1], named[2]
        elif index == 0 and get_fields(cls):
            yield get_first_parameter(cls), item


def _list_texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _list_texts(item)
