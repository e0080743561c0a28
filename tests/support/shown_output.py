"""Check, or regenerate, the output that a page of the docs shows below a code block.

The words must be equal. Numbers may differ by 2% or by one unit in the last decimal, to allow for
other processors. Two wildcards, which `make outputs` keeps unless the words change, cover the rest:

- `~1.5` matches any number. Use it for clock times, and for results that depend on them.
- `...` matches any text in a line or, on a line of its own, any lines.

A figure docs/images/PAGE/NAME is the file NAME that the page's code writes; `make outputs` copies
it there.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

UPDATE = "ASGRAD_UPDATE_OUTPUTS"
RELATIVE_TOLERANCE = 0.02
_BLOCK = re.compile(
    r"^```(\w+)\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?",
    re.DOTALL | re.MULTILINE,
)
_NUMBER = r"(?:(?<![\w.])-)?\d+(?:,\d{3}(?!\d))*(?:\.\d+)?(?:e[-+]?\d+)?"
_ELLIPSIS = "..."
_TOKEN = re.compile(rf"(\.\.\.|~?{_NUMBER}|\s+)")

_SameNumber = Callable[[str, str], bool]


class Block(NamedTuple):
    """A code block, and the output that its page shows for it, or None."""

    page: Path
    language: str
    code: str
    shown: str | None


def read_blocks(page: Path) -> list[Block]:
    """Return the code blocks of a page, in order."""
    return [Block(page, *match.groups()) for match in _BLOCK.finditer(page.read_text("utf-8"))]


def find_block(page: Path, text: str) -> Block:
    """Return the one block of a page that contains `text` and shows an output."""
    (block,) = (each for each in read_blocks(page) if text in each.code and each.shown is not None)
    return block


def check_output(block: Block, printed: str) -> None:
    """Assert that a block shows what it printed. With the variable UPDATE set, rewrite the page."""
    if block.shown is None:
        return
    if os.environ.get(UPDATE):
        _replace_output(block, refresh(block.shown, printed))
        return
    assert matches(block.shown, printed), (
        f"{block.page.name} shows\n\n{block.shown}\nbut the code printed\n\n{printed}\n"
        f"If that is right, run: make outputs PAGE={block.page.name}"
    )


def check_figures(page: Path, folder: Path) -> None:
    """Assert that a page's code wrote each figure `images/PAGE/NAME` that it shows to `folder`."""
    pattern = rf"\]\(([./]*images/{page.stem}/[^)]+)\)"
    for link in re.findall(pattern, page.read_text("utf-8")):
        shown = page.parent / link
        assert (folder / shown.name).is_file(), link
        if os.environ.get(UPDATE):
            shown.parent.mkdir(exist_ok=True)
            shutil.copyfile(folder / shown.name, shown)


def matches(shown: str, printed: str) -> bool:
    """Return True if the words are equal and the numbers are close, apart from wildcards."""
    return _align(shown.splitlines(), _lines(printed), _is_close) is not None


def refresh(shown: str, printed: str) -> str:
    """Return the output to show. Wildcards survive if only numbers have changed."""
    if _ELLIPSIS in shown or "~" in shown:
        for same in (_is_close, lambda shown, printed: True):
            lines = _align(shown.splitlines(), _lines(printed), same)
            if lines is not None:
                return "\n".join(lines) + "\n"
    return "".join(f"{line.rstrip()}\n" for line in printed.strip("\n").splitlines())


def _replace_output(block: Block, output: str) -> None:
    # Read the page again: it may have been edited while its code ran.
    text = block.page.read_text("utf-8")
    head = f"```{block.language}\n{block.code}```\n\n```text\n"
    block.page.write_text(text.replace(f"{head}{block.shown}```", f"{head}{output}```"), "utf-8")


def _lines(printed: str) -> list[str]:
    return [line.rstrip() for line in printed.splitlines() if line.strip()]


def _align(shown: list[str], printed: list[str], same: _SameNumber) -> list[str] | None:
    """Return the shown lines with the printed numbers in them, or None if they do not match."""
    if not shown:
        return None if printed else []
    line = shown[0]
    if line.strip() == _ELLIPSIS:
        consumed = range(len(printed) + 1)
    elif not line.strip():
        consumed = range(1)
    elif printed and (line := _match_line(line, printed[0], same)):
        consumed = range(1, 2)
    else:
        return None
    for count in consumed:
        rest = _align(shown[1:], printed[count:], same)
        if rest is not None:
            return [line, *rest]
    return None


def _match_line(shown: str, printed: str, same: _SameNumber) -> str | None:
    """Return the shown line with the printed numbers in it, or None if it does not match."""
    tokens = _TOKEN.split(shown.strip())
    match = re.fullmatch("".join(map(_pattern, tokens)), printed.strip())
    if match is None:
        return None
    numbers = iter(match.groups())
    for index, token in enumerate(tokens):
        if not re.fullmatch(f"~?{_NUMBER}", token):
            continue
        number = next(numbers)
        is_free = token.startswith("~")
        if not (is_free or same(token, number)):
            return None
        tokens[index] = "~" * is_free + number
    if _ELLIPSIS not in shown and "~" not in shown:
        return printed  # with its own alignment
    indent = shown[: len(shown) - len(shown.lstrip())]
    return indent + "".join(tokens)


def _pattern(token: str) -> str:
    if token == _ELLIPSIS:
        return ".*?"
    if token.isspace():
        return r"\s+"
    if re.fullmatch(f"~?{_NUMBER}", token):
        return f"~?({_NUMBER})"
    return re.escape(token)


def _is_close(shown: str, printed: str) -> bool:
    """Allow the relative tolerance, or one unit in the last decimal of a rounded number."""
    expected = float(shown.replace(",", ""))
    error = abs(float(printed.replace(",", "")) - expected)
    mantissa, _, exponent = shown.partition("e")
    decimals = len(mantissa.partition(".")[2])
    unit = 10.0 ** (int(exponent or 0) - decimals) if decimals else 0.0
    return error <= max(RELATIVE_TOLERANCE * abs(expected), 1.001 * unit)
