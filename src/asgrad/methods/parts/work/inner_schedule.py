"""The schedule of the local steps, which a part stores as its label."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from asgrad._base.catalog import catalogue, exporting_package
from asgrad._base.component import replace_keeping
from asgrad._base.spec_parser import build
from asgrad._base.specs import is_given, label
from asgrad.errors import AsgradError, short_repr
from asgrad.kernels import is_builtin
from asgrad.methods.parts.schedules import Cosine, Schedule

compute_factor = Cosine.kernel
"""The kernel that all built-in schedules share."""


def check_schedule(caller: str, name: str, spec: object) -> str:
    """Validate the option `name`, a schedule for local steps, and return its label."""
    schedule = parse_schedule(spec) if isinstance(spec, str) else spec
    if not (isinstance(schedule, Schedule) and is_builtin(type(schedule))):
        names = ", ".join(catalogue(exporting_package(Schedule)))
        raise AsgradError(f"{caller}: {name} must be one of {names}, got {short_repr(spec)}.")
    if (unit := vars(schedule)["by"]) not in (None, "steps"):
        raise AsgradError(f"{caller}: the schedule counts local steps; remove by={unit}.")
    return label(schedule, given=True)


def scale_durations(schedule: Any, factor: int) -> Any:
    """Return `schedule` with its given length and warm-up multiplied by `factor`."""
    names = (name for name in ("length", "warm_up") if is_given(schedule, name))
    return replace_keeping(schedule, **{name: getattr(schedule, name) * factor for name in names})


@lru_cache
def parse_schedule(text: str) -> Any:
    """Return the schedule with the label `text`."""
    return build("schedule", exporting_package(Schedule), text)
