"""Hints for a parameter of a recipe or of worker times that was given as an option of its own."""

from __future__ import annotations

from types import ModuleType

from asgrad import methods, times
from asgrad._base.catalog import catalogue
from asgrad._base.specs import get_fields
from asgrad.errors import short_repr
from asgrad.methods import gossip


def find_parameter_spec(name: str) -> tuple[str, str] | None:
    """Return the setting ("methods" or "times") that takes the parameter `name`, and an example.

    The example lacks the value, as in "linear+links:bandwidth=". It says METHOD if several methods
    have the parameter, because the user may mean any of them. Returns None for an unknown name.
    """
    name = name.strip().removeprefix("--").replace("-", "_")
    if owners := [*_find_owners(methods, name), *_find_owners(gossip, name)]:
        return "methods", f"{owners[0] if len(owners) == 1 else 'METHOD'}:{name}="
    for key, cls in _find_owners(times, name).items():
        if cls in (times.Uplink, times.Downlink):  # their parameters mean little without a model
            continue
        prefix = "linear+" if issubclass(cls, times.Condition) else ""
        return "times", f"{prefix}{key}:{name}="
    return None


def describe_varied_parameter(name: str) -> str:
    """Return how a sweep varies the parameter `name`, or "" if no component has it."""
    if (found := find_parameter_spec(name)) is None:
        return ""
    setting, spec = found
    return (
        f"{short_repr(name)} is a parameter within {setting}, not a setting; vary it as in "
        f"--vary '{setting}={spec}A;{spec}B'."
    )


def _find_owners(package: ModuleType, name: str) -> dict[str, type]:
    """Return the components of `package` that have the parameter `name`."""
    return {
        key: cls
        for key, cls in catalogue(package).items()
        if any(field.name == name for field in get_fields(cls))
    }
