"""Making a perceptron round as a stored run did, unless the program chose with `fused`.

Training amplifies a difference in the last bit, so no tolerance could replace this.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from asgrad._utils.tables.decisions import parse_readings
from asgrad.errors import warn
from asgrad.problems import base
from asgrad.problems.base import Packed
from asgrad.problems.fingerprint import IS_FUSED
from asgrad.trace import Header

ARITHMETIC = "arithmetic"
"""Key among the readings of a trace."""
_UNFUSED_RELEASES = ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0")


def adopts_rounding(problem: Any) -> bool:
    """Return True for a perceptron whose rounding a stored run decides."""
    return getattr(problem, "_adopts_rounding", False)


def match_rounding(problem: Any, saved: Mapping[str, str]) -> None:
    """Give `problem` the rounding of the run with the fingerprint `saved`; warn if it changes."""
    if not adopts_rounding(problem) or saved.get("class") != type(problem).__name__:
        return
    is_fused = saved.get(IS_FUSED) == "True"
    if is_fused == problem._fuses_products:
        return
    problem._fuses_products = is_fused
    if type(problem).__hash__ is not None:
        base._PACKED.pop(problem, None)
    warn(
        f"Perceptron: the stored run has fused={is_fused}, so the problem now rounds that way, "
        f"also in new runs. Build it again for those, or pass fused={is_fused}."
    )


def round_as_traced(problem: Any, packed: Packed, header: Header) -> Packed:
    """Return the data with which `problem` rounds as the run or the release of a trace did."""
    if not adopts_rounding(problem):
        return packed
    default = problem._fuses_products and header.versions.get("asgrad") not in _UNFUSED_RELEASES
    is_fused = parse_readings(header.readings).get(ARITHMETIC, {}).get("fused", default)
    if (
        is_fused != problem._fuses_products
    ):  # only the original keeps the problem's weak cache alive
        packed = problem._with_rounding(packed, is_fused)
    return packed
