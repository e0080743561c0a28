"""Removal of control characters from terminal output.

File names and the files of a run may come from other people. Printed unchanged, their escape
sequences could hide or rewrite lines, or change the terminal's title and clipboard.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from typing import Any, TextIO

# All C0 and C1 codes except tab and newline, and the overrides of the text direction.
_CONTROL = r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]"
# Colors, and the cursor movements of progress bars.
_DISPLAY = r"\r|\x1b\[(?:[0-9;]*m|[0-9]*[AK]|\?25[hl])"


def mask_controls(text: str) -> str:
    """Return `text` with "?" in place of each control character other than tab and newline."""
    return re.sub(_CONTROL, "?", text)


class MaskedStream:
    """A text stream that masks control characters before it passes text on to `stream`.

    asgrad prints only plain text, so all of its control characters are masked. Other packages, such
    as Rich and tqdm, may also write colors and redraw their progress bars.
    """

    def __init__(self, stream: TextIO):
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        """Write `text` and return its length."""
        caller = sys._getframe().f_back  # None if the interpreter prints a traceback
        while caller and caller.f_code.co_name == "safe_print":  # Ray puts it in place of `print`
            caller = caller.f_back
        if caller is None or caller.f_globals.get("__name__", "").partition(".")[0] == "asgrad":
            return self._stream.write(mask_controls(text))
        return self._stream.write(re.sub(f"({_DISPLAY})|{_CONTROL}", lambda m: m[1] or "?", text))

    def writelines(self, lines: Iterable[str]) -> None:
        """Write each of `lines`."""
        for line in lines:
            self.write(line)
