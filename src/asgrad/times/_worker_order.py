"""The order of the workers that a table names."""

from __future__ import annotations

from collections.abc import Iterable

from asgrad.errors import AsgradError

_MIN_ID_SPAN = 10  # per worker; such scattered integers are IDs of nodes, not a numbering with gaps


def sort_names(caller: str, path: str, unsorted: Iterable[str]) -> list[str]:
    """Return the worker names sorted, numerically if all are integers."""
    try:
        names = sorted(unsorted, key=int)
    except ValueError:
        return sorted(unsorted)
    if int(names[-1]) - int(names[0]) >= _MIN_ID_SPAN * len(names):
        return names
    for number, name in enumerate(names, int(names[0])):
        if int(name) != number:
            raise AsgradError(
                f"{caller}: {path}: workers range from {names[0]} to {names[-1]}, but worker "
                f"{number} has no rows. Number them consecutively or use string names."
            )
    return names
