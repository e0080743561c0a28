"""Which text of a user's object may be stored and shown.

One short word is a choice, such as "hinge". Any other text may be data, a path or a credential.
"""

from __future__ import annotations

import os
import re
import zlib
from argparse import Namespace
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from types import SimpleNamespace

from asgrad.errors import SECRET

HIDDEN = "<text>"
_WORD = re.compile(r"[\w-]{0,20}")


def is_private(name: str, owner: object = None) -> bool:
    """Return True if no text under `name`, a key or an attribute of `owner`, may be shown."""
    field = getattr(owner, "__dataclass_fields__", {}).get(name)
    if field is not None and not field.repr:
        return True
    is_stored_privately = owner is not None and hasattr(owner, f"_{name}")
    return is_stored_privately or name.startswith("_") or bool(SECRET.search(name))


def has_secret(value: object, is_hidden: bool) -> bool:
    """Return True if `value` has text that `is_hidden`, or that is under a private name in it."""
    if isinstance(value, str | bytes | os.PathLike):
        return is_hidden and bool(value)
    if isinstance(value, Namespace | SimpleNamespace):
        value = vars(value)
    elif isinstance(value, tuple) and hasattr(value, "_asdict"):
        value = value._asdict()
    if isinstance(value, Mapping):
        return any(has_secret(value[key], is_hidden or is_private(str(key))) for key in value)
    if is_dataclass(value) and not isinstance(value, type):
        items = ((field.name, getattr(value, field.name, None)) for field in fields(value))
        return any(has_secret(item, is_hidden or is_private(name, value)) for name, item in items)
    if isinstance(value, list | tuple | set | frozenset):
        return any(has_secret(item, is_hidden) for item in value)
    attributes = getattr(value, "__dict__", {}).items()  # a class's own `repr` may show them
    texts = (text for name, text in attributes if isinstance(text, str) and SECRET.search(name))
    return any(text and text in str(value) for text in texts)


def hide_unless_word(text: str) -> str:
    """Return `text` if it is one short word, and otherwise a placeholder."""
    return text if _WORD.fullmatch(text) and not SECRET.search(text) else HIDDEN


def hide(text: str) -> str:
    """Return a placeholder for any `text` but the empty one."""
    return text and HIDDEN


def tag_text(text: str) -> str:
    """Return a placeholder that changes with `text`, but has too few bits to reveal it."""
    return f"<text {zlib.crc32(text.encode(errors='replace')) % 2**16:04x}>"


def is_tag(text: object) -> bool:
    """Return True for a result of `tag_text`."""
    return str(text).startswith("<text ")
