"""The warning that every deprecated alias emits."""

from __future__ import annotations

import sys
import warnings


def warn_deprecated(old: str, new: str) -> None:
    """Emit a DeprecationWarning that names the replacement, attributed to the user's code.

    Python shows such a warning by default only if it points at the main script, so frames inside
    asgrad and the standard library's class and import machinery are skipped.
    """
    level, frame = 1, sys._getframe()
    while frame.f_back is not None:
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] not in ("asgrad", "abc", "dataclasses", "importlib"):
            break
        level += "importlib._bootstrap" not in frame.f_code.co_filename  # warn() skips these itself
        frame = frame.f_back
    warnings.warn(f"{old} is deprecated; use {new} instead.", DeprecationWarning, stacklevel=level)
