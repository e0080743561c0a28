"""Keeping a module's secrets in the calling process, unless the code that is sent names them."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator
from itertools import islice, repeat
from types import CodeType, ModuleType
from typing import Any

from asgrad._base.copy_error import CopyError
from asgrad.errors import SECRET

_URL_WITH_PASSWORD = re.compile(r"[\w+]+://[^/:@\s]*:[^/@\s]+@")
_MAX_DEPTH, _MAX_ITEMS = 4, 200  # enough for settings; a dataset is not searched in full


def list_names(item: object) -> Iterator[str]:
    """Yield the variables, attributes and strings that a code object mentions."""
    if isinstance(item, str):
        yield item
    elif isinstance(item, tuple | frozenset):
        for part in item:
            yield from list_names(part)
    elif isinstance(item, CodeType) and item.co_name != "__annotate__":  # that only lists names
        yield from list_names(item.co_names + item.co_consts)


def holds_secret(name: str, value: Any, depth: int = _MAX_DEPTH) -> bool:
    """Return True if the variable `name` has text under a secret name, or a URL with a password."""
    if name.startswith("__") or isinstance(value, ModuleType):
        return False
    if isinstance(value, str | bytes):
        return bool(SECRET.search(name) or _URL_WITH_PASSWORD.match(str(value[:1000])))
    if isinstance(value, dict):
        parts = ((f"{name} {key}", part) for key, part in value.items())
    elif isinstance(value, list | tuple | set | frozenset):
        names = getattr(value, "_fields", None) or repeat(name)
        parts = (part for part in zip(names, value, strict=False))
    else:
        parts = (part for part in getattr(value, "__dict__", {}).items())
    return depth > 0 and any(holds_secret(*part, depth - 1) for part in islice(parts, _MAX_ITEMS))


def explain_missing(
    module: str, withheld: Collection[str], fallback: Callable[[str], Any] | None, name: str
) -> Any:
    """Serve as `__getattr__` of a module's copy. No default may replace a `withheld` variable."""
    if name in withheld:
        raise CopyError(
            f"{module}.{name} was not sent to other processes, because it may hold a secret and "
            f"no code names it. Refer to it as {module}.{name}"
        )
    if fallback is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return fallback(name)
