"""Tells the attributes that runs set on a user's dataclass from those that the user assigned.

A table that the object computes on first use depends on its fields, so a tuned copy must lack it.
"""

from __future__ import annotations

from dataclasses import fields, is_dataclass
from typing import Any

from asgrad._utils._contents import summarize

_RECORD = "_set_by_runs"
"""The attribute with a (name, whether it is new, summary) for each attribute that runs have set."""
_ACTIVE: dict[object, tuple[object, dict[str, Any]]] = {}
"""Each object that is in use, with the attributes that the user gave it."""


def start_recording(component: Any) -> object:
    """Count what is set on `component` as the work of a run; return a key for `stop_recording`."""
    earlier = find_set_by_runs(component)
    attributes = _get_attributes(component)
    given = {name: value for name, value in attributes.items() if not earlier.get(name)}
    key = object()
    _ACTIVE[key] = component, given
    return key


def stop_recording(key: object, *, keeps: bool) -> None:
    """End a recording. If `keeps`, the object remembers the result for later calls."""
    component, _ = _ACTIVE[key]
    if keeps and (found := find_set_by_runs(component)):
        final = vars(component)
        final[_RECORD] = tuple((name, found[name], _describe(final.get(name))) for name in found)
    del _ACTIVE[key]


def find_set_by_runs(component: Any) -> dict[str, bool]:
    """Return the attributes whose value is from a run, and for each whether a run created it."""
    attributes = _get_attributes(component)
    found = {
        name: is_new
        for name, is_new, summary in getattr(component, "__dict__", {}).get(_RECORD, ())
        if name in attributes and _describe(attributes[name]) == summary
    }
    for owner, given in _ACTIVE.copy().values():
        if owner is component:
            for name, value in attributes.items():
                if name not in given or given[name] is not value:
                    found[name] = name not in given
    return found


def _describe(value: object) -> object:
    return type(value).__name__, summarize(value)


def _get_attributes(component: Any) -> dict[str, Any]:
    if not is_dataclass(component):
        return {}
    skipped = {_RECORD, *(item.name for item in fields(component) if item.init)}
    attributes = getattr(component, "__dict__", {}).copy()
    return {name: value for name, value in attributes.items() if name not in skipped}
