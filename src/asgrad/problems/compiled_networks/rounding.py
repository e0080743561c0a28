"""Making a perceptron round as a stored run did, unless the program chose with `fused`.

Training amplifies a difference in the last bit, so no tolerance could replace this.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from numpy.typing import DTypeLike

from asgrad._base.tables.decisions import parse_readings
from asgrad.problems import base
from asgrad.problems.base import Packed, Problem
from asgrad.problems.fingerprint import IS_FUSED, find_perceptrons
from asgrad.trace import Header

ARITHMETIC = "arithmetic"
"""Key among the readings of a trace."""


def list_adopting(problem: Any) -> list[Any]:
    """Return the perceptrons of `problem` whose rounding a stored run decides."""
    return [each for each in find_perceptrons(problem) if each._adopts_rounding]


def set_rounding(problem: Any, is_fused: bool) -> None:
    """Set the rounding of `problem` unless it is explicit."""
    changed = [each for each in list_adopting(problem) if each._fuses_products != is_fused]
    for perceptron in changed:
        perceptron._fuses_products = is_fused
        for owner in (perceptron, problem):
            if type(owner).__hash__ is not None:
                base._PACKED.pop(owner, None)


def match_rounding(problem: Any, saved: Mapping[str, str]) -> None:
    """Give `problem` the rounding of the run with the fingerprint `saved`."""
    if saved.get("class") == type(problem).__name__:
        set_rounding(problem, saved.get(IS_FUSED) == "True")


def pack_as_traced(problem: Problem, dtype: DTypeLike, header: Header) -> Packed:
    """Return the data with which `problem` rounds as the run that recorded a trace did."""
    perceptrons = list_adopting(problem)
    is_fused = parse_readings(header.readings).get(ARITHMETIC, {}).get("fused")
    if is_fused is None or all(each._fuses_products == is_fused for each in perceptrons):
        return problem._packed_for_runs(dtype)
    if any(each is problem for each in perceptrons):
        packed: Packed = perceptrons[0]._with_rounding(problem.packed(dtype), is_fused)
        return packed
    set_rounding(problem, bool(is_fused))  # the user's code calls the perceptron itself
    return problem.packed(dtype)
