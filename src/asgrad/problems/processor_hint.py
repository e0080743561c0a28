"""Advice for a stored run whose data have another hash, although the program may be the same."""

from __future__ import annotations

import re

# Gradients and losses are compared within a tolerance, and parentheses hold a known cause.
_HASHED = re.compile(r"another x0|other (?!gradients$|loss$|values of its metric$)[^(]+")


def get_processor_hint(mismatch: str) -> str:
    """Return two sentences, after a space, if rounding can explain this result of `difference`."""
    if not _HASHED.fullmatch(mismatch):
        return ""
    return (
        " If nothing was changed, another processor or BLAS library may have rounded generated "
        "data differently; use the kind of machine that began the run. A run can move between "
        "machines if it loads its data from a file."
    )
