"""The instructions of a function, without what depends on its layout or its local names."""

from __future__ import annotations

import dis
from bisect import bisect_left
from functools import lru_cache
from itertools import zip_longest
from types import CodeType
from typing import Any

_LAYOUT = "NOP", "NOT_TAKEN", "EXTENDED_ARG", "PUSH_NULL"
"""These depend on line breaks, on docstrings, and on the imports of the same notebook cell."""
_CLASS_NOTES = "__firstlineno__", "__doc__"


@lru_cache(4096)
def list_instructions(code: CodeType) -> list[tuple[str, Any]]:
    """Return the operations and arguments of `code`, and then of the functions within it."""
    bytecode: Any = dis.Bytecode(code)
    instructions: Any = list(bytecode)
    kept: list[tuple[int, str, Any]] = []
    for each, following in zip_longest(instructions, instructions[1:]):
        is_note = each.argval in _CLASS_NOTES or (following and following.argval in _CLASS_NOTES)
        operation = each.opname.replace("_BORROW", "").replace("_CHECK", "")
        if "FAST" in operation and isinstance(each.argval, tuple):  # fused if they share a line
            pairs = zip(operation.replace("FAST_", "FAST ").split(), each.argval, strict=True)
            kept += [(each.offset, *pair) for pair in pairs]
        elif operation not in _LAYOUT and not is_note:
            kept.append((each.offset, operation, each.argval))
    offsets = [offset for offset, _, _ in kept]
    arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    numbers = {name: number for number, name in enumerate(arguments)}
    listed: list[tuple[str, Any]] = [("ARGUMENTS", arguments)]
    for _, operation, value in kept:
        if "FAST" in operation:
            value = numbers.setdefault(value, len(numbers))
        elif dis.opmap[operation] in dis.hasjump:
            value = bisect_left(offsets, value)
        elif isinstance(value, frozenset):
            value = tuple(sorted(map(repr, value)))
        listed.append((operation, None if isinstance(value, CodeType) else value))
    handlers = (entry[:3] for entry in bytecode.exception_entries)
    listed += [("TRY", [bisect_left(offsets, offset) for offset in each]) for each in handlers]
    inner = (value for _, _, value in kept if isinstance(value, CodeType))
    return listed + [pair for each in inner for pair in list_instructions(each)]
