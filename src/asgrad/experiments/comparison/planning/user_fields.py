"""Checks of the fields of a user's class, which label the results of a comparison."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from asgrad._base.contents import ChangeDetector
from asgrad._base.specs import get_fields
from asgrad.errors import AsgradError
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.kernels import is_builtin


@contextmanager
def guard_fields(plan: ComparisonPlan) -> Iterator[None]:
    """Raise if hooks change a field during the block, because results are looked up by label."""
    parts: list[Any] = [part for times in plan.times.values() for part in times.components]
    parts += [part for each in plan.recipes for part in (each.named, each.method, *each.stages)]
    detectors = [
        (type(part).__name__, ChangeDetector(partial(_read_fields, part)))
        for part in parts
        if not is_builtin(type(part))
    ]
    try:
        yield
    finally:  # the block may have ended with a KeyError
        for caller, detector in detectors:
            if name := detector.find_change():
                raise AsgradError(
                    f"{caller}: the run changed the field {name}, but fields are parameters and "
                    "label the results; keep state in an attribute without a type annotation."
                )


def _read_fields(part: object) -> dict[str, object]:
    return {field.name: getattr(part, field.name) for field in get_fields(part) if field.init}
