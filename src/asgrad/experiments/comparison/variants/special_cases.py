"""The built-in methods that become another one at some value of their tuned parameter."""

from __future__ import annotations

import re
from typing import NamedTuple

UNLIMITED = 10**9
"""A count that no run reaches. It is no edge of a range, and no count is interpolated toward it."""


class SpecialCase(NamedTuple):
    """The `method` that results if `parameter` has its maximum, or else is `UNLIMITED`."""

    method: str
    parameter: str
    description: str


SPECIAL_CASES = {
    "m-sync": SpecialCase("sync", "m", "m equal to the number of workers in a round"),
    "ringmaster": SpecialCase("pure", "max_delay", "a max_delay above all delays"),
    "ssp": SpecialCase("pure", "staleness", "a staleness above the lead of all workers"),
}
"""By the name of the more general method."""


def name_without_limit(label: str, settings: str) -> str:
    """Return the recipe that `label` equals if `settings` lift its limit; else an empty text."""
    method, plus, parts = label.partition("+")
    case = SPECIAL_CASES.get(method.partition(":")[0])
    is_lifted = case and re.search(rf"\b{case.parameter}={UNLIMITED}\b", settings)
    return case.method + plus + parts if case and is_lifted else ""
