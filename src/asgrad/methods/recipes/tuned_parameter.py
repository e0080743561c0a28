"""The parameter of a recipe that `compare` tunes: who declares it, and how it is set.

The functions take the recipe's components, with the method first.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from asgrad._base.component import can_set, replace_keeping
from asgrad._base.run_copies import copy_deeply
from asgrad._base.specs import get_fields, is_given, label_name
from asgrad.errors import AsgradError, check_parameters, check_type, short_repr
from asgrad.kernels import is_builtin
from asgrad.methods import AnyMethod, TuningRange
from asgrad.methods.base import has_hooks

_EXAMPLE = 'TuningRange("batch", [1, 4, 16])'


def _declares_range(component: object) -> bool:
    """Return True if the `tuning_range` of a method or part applies to it."""
    cls = type(component)
    owner = _get_range_owner(cls)
    return owner is not None and (is_builtin(cls) or has_hooks(component) or not is_builtin(owner))


def has_user_range(component: object) -> bool:
    """Return True if a user wrote the `tuning_range` of a method or part."""
    owner = _get_range_owner(type(component))
    return owner is not None and not is_builtin(owner)


def _get_range_owner(cls: type) -> type | None:
    return next((base for base in cls.__mro__ if "tuning_range" in vars(base)), None)


def get_declared_ranges(component: Any, n_workers: int) -> list[TuningRange]:
    """Return the validated ranges of the hook `tuning_range`, except those of given fields."""
    if not _declares_range(component):
        return []
    caller = type(component).__name__
    check_parameters(caller, "tuning_range", component.tuning_range, "n_workers")
    asked = copy_deeply(component) if has_user_range(component) else component
    result = asked.tuning_range(n_workers)
    ranges: dict[str, TuningRange] = {}
    for declared in result if isinstance(result, list | tuple) else [result]:
        if declared is None:
            continue
        check_type(caller, "the result of tuning_range", declared, TuningRange, _EXAMPLE)
        _check_field(component, declared.parameter)
        if not (has_user_range(component) or can_set(component, declared.parameter)):
            continue  # the subclass's constructor fixes it
        if declared.parameter in ranges:
            raise AsgradError(
                f"{caller}: tuning_range must return one range per parameter, got two for "
                f"{declared.parameter}."
            )
        ranges[declared.parameter] = declared
    return [span for name, span in ranges.items() if not is_given(component, name)]


def qualify(components: Sequence[Any], component: object, name: str) -> str:
    """Return the name under which `find_parameter` finds the field `name` of `component`."""
    is_first = find_parameter(components, name)[0] is component
    return name if is_first else f"{label_name(component)}.{name}"


def find_parameter(components: Sequence[Any], name: str) -> tuple[Any, str]:
    """Return the first of `components` that has the parameter `name`, and the name of its field."""
    owner, _, field = str(name).rpartition(".")
    for component in components:
        if owner in ("", label_name(component)) and field in get_parameter_names(component):
            return component, field
    raise _unknown_field_error(components[0], name)


def _check_field(component: object, name: str) -> None:
    if name not in get_parameter_names(component):
        raise _unknown_field_error(component, name)


def _unknown_field_error(component: object, name: str) -> AsgradError:
    names = get_parameter_names(component)
    hint = f"use one of {', '.join(names)}" if names else "make it a dataclass field"
    kind = "method" if isinstance(component, AnyMethod) else "part"
    return AsgradError(
        f"{type(component).__name__}: a tuned parameter must be a field of the {kind}, "
        f"got {short_repr(name)}; {hint}."
    )


def get_parameter_names(component: object) -> list[str]:
    """Return the names of the dataclass fields that the constructor of `component` sets."""
    return [item.name for item in get_fields(component) if item.init]


def replace_field(component: Any, name: str, value: object) -> Any:
    """Return `component` built again, with the field `name` set to `value`."""
    return replace_keeping(component, **{name: value})
