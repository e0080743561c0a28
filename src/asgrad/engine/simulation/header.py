"""What a trace says of the run that it is of, in virtual time or in a real one."""

from __future__ import annotations

from functools import cache
from typing import Any

from asgrad.recipes import Recipe
from asgrad.trace import Header


def make_header(
    recipe: Recipe, times: str, n_workers: int, seed: int, end_time: float, why: str, **more: Any
) -> Header:
    """Return the header of a run that ended by the limit `why`; `more` are further fields."""
    return Header(
        method=recipe.method.label,
        times=times,
        n_workers=n_workers,
        seed=int(seed),
        end_time=float(end_time),
        stopped_by=str(why),
        versions={name: _version(name) for name in ("asgrad", "numba", "numpy")},
        recipe=recipe.label,
        **more,
    )


@cache  # a look-up reads files, for a millisecond
def _version(package: str) -> str:
    """Return the version of an installed package."""
    from importlib.metadata import version

    return version(package)
