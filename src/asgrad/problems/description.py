"""The description of a problem that a comparison stores for its headings and captions."""

from __future__ import annotations

from asgrad._base.tables.names import list_names
from asgrad.problems.base import Problem
from asgrad.problems.redrawing import DataOrigin

_MAX_OWNERS = 20
DEFAULT_ALPHA = 0.5  # as in `split`


def list_notes(problem: Problem) -> list[str]:
    """Return `problem.notes` and the order of the owners, which decides who gets which times.

    That order is not one of `problem.notes`, which runs store: the names may be private.
    """
    owners = problem.owner_names
    if all(name == str(worker) for worker, name in enumerate(owners)):
        return list(problem.notes)
    listed, half = list_names(owners, _MAX_OWNERS), _MAX_OWNERS // 2
    if len(owners) > _MAX_OWNERS:  # the last workers are usually the slow ones
        first, last = list_names(owners[:half], half), list_names(owners[-half:], half)
        listed = f"{first}, {len(owners) - _MAX_OWNERS} more, {last}"
    return [*problem.notes, f"the workers are, in this order, {listed}"]


def describe_with_split(problem: Problem) -> str:
    """Return the label of `problem`, with the rule and the parameters of its data partition."""
    label = str(getattr(problem, "label", problem.name))
    origin = getattr(problem, "_origin", None)
    if not isinstance(origin, DataOrigin) or origin.rule is None:
        return label
    details = ""
    if origin.rule == "dirichlet":
        details += f", α = {origin.alpha or DEFAULT_ALPHA:g}"
    if origin.equal:
        details += ", equal shards"
    start, split, end = label.partition(f", split {origin.rule}")
    if not split and ", split " not in label:
        split = f", {origin.rule} split"
    return f"{start}{split}{details}{end}"
