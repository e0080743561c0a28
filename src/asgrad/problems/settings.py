"""The settings of a problem or of a user's plain class, for the record of a comparison."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from typing import Any

from asgrad._base.annotations import get_signature
from asgrad._base.component import find_assigned
from asgrad._base.private_text import HIDDEN, is_tag
from asgrad._base.settings import (
    DEFAULT,
    GIVEN,
    Setting,
    choose_filter,
    is_active_number,
    make_setting,
    read_fields,
    read_value,
    to_plain,
)
from asgrad.kernels import is_builtin
from asgrad.problems.arguments import ARGUMENTS
from asgrad.problems.base import Problem
from asgrad.problems.dataset_problem import DatasetProblem
from asgrad.problems.description import DEFAULT_ALPHA
from asgrad.problems.fingerprint import INTERNAL_KEYS, constructor_arguments, fingerprint_attributes
from asgrad.problems.redrawing import DataOrigin

_IN_DESCRIPTION = {"n_workers", "dim", "batch", "strength"}
"""The settings that the description of any problem states, and that a header need not repeat."""
_CHECKSUM_LENGTH = 19  # "sha256:" and twelve digits
_MAX_TITLED = 8  # entries; a longer list is data, and would crowd the rest out of a header


def read_object(component: object, *, is_stateful: bool = False) -> dict[str, Setting]:
    """Return the dataclass fields of `component`, and the other arguments of its constructor.

    Unless it `is_stateful`, a dataclass also gives the values assigned to it, and any other class
    its numeric attributes.
    """
    settings = read_fields(component)
    if is_dataclass(component) and is_builtin(type(component)):
        return settings
    defaults = _get_defaults(type(component))
    for name, value in constructor_arguments(component).items():
        if name not in getattr(component, "__dataclass_fields__", ()):
            settings |= read_value(name, value, defaults.get(name), choose_filter(component, name))
    if is_stateful:
        return settings
    settings |= read_assigned(component)
    attributes = fingerprint_attributes([component]).items()
    return with_fingerprint(settings, {name.partition(".")[2]: text for name, text in attributes})


def read_assigned(component: object) -> dict[str, Setting]:
    """Return the public values assigned to a user's dataclass, whose label has its `name`."""
    settings: dict[str, Setting] = {}
    for name, value in find_assigned(component).items():
        if name != "name" and not name.startswith("_"):
            settings |= read_value(
                name, value, inspect.Parameter.empty, choose_filter(component, name)
            )
    return settings


def read_problem(problem: Problem, fingerprint: Mapping[str, str]) -> dict[str, Setting]:
    """Return the arguments of `problem`, and what its `fingerprint` adds to them."""
    defaults = _get_defaults(type(problem))
    arguments = vars(problem).get(ARGUMENTS)
    if arguments is None:
        settings = read_object(problem, is_stateful=True)
    else:
        given = defaults | arguments
        settings = {name: make_setting(given[name], defaults.get(name)) for name in given}
    for name, value in _read_resolved(problem).items():
        if name not in settings:
            settings[name] = Setting(value)
        elif value != settings[name].value and (value or settings[name].value is not None):
            is_derived = settings[name] == Setting(None, DEFAULT)
            settings[name] = Setting(value, DEFAULT if is_derived else GIVEN)
    described = _list_described(problem)
    for name, setting in settings.items():
        may_be_data = arguments is None and isinstance(setting.value, list)
        if (
            name not in described
            and not may_be_data
            and _shapes_problem(setting, defaults.get(name))
        ):
            settings[name] = setting._replace(title=name)
    return with_fingerprint(settings, fingerprint)


def with_fingerprint(
    settings: Mapping[str, Setting], fingerprint: Mapping[str, str]
) -> dict[str, Setting]:
    """Return `settings` with the checksums and the further values of a `fingerprint`."""
    result = dict(settings)
    for name, text in fingerprint.items():
        is_alias = name == "strength" and "regularization" in settings
        if is_alias or name in INTERNAL_KEYS:
            continue
        if str(text).startswith("sha256:"):
            result[f"{name} checksum"] = make_checksum(text)
        elif str(text).startswith("numbers:"):
            numbers = text.removeprefix("numbers:").split()
            result[f"{name} probe"] = Setting([to_plain(float(number)) for number in numbers])
        elif name.removeprefix("_") not in result:
            result[name] = Setting(HIDDEN if is_tag(text) else text)
    return result


def make_checksum(digest: str) -> Setting:
    """Return the start of a result of `hash_arrays`."""
    return Setting(digest[:_CHECKSUM_LENGTH])


def _get_defaults(cls: Any) -> dict[str, Any]:
    """Return the default of each named parameter of the constructor of `cls`."""
    with suppress(TypeError, ValueError):  # implemented in C
        _, *parameters = get_signature(cls.__init__).parameters.values()
        named = (p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD))
        return {parameter.name: parameter.default for parameter in named}
    return {}


def _read_resolved(problem: Problem) -> dict[str, Any]:
    """Return the current values of built-in parameters, which may differ from the arguments."""
    names = (
        name for cls in type(problem).__mro__ if is_builtin(cls) for name in _get_defaults(cls)
    )
    attributes = vars(problem)
    values = {n: attributes[n] for n in names if isinstance(attributes.get(n), int | float | str)}
    if ARGUMENTS not in attributes:  # a user's constructor may have set them
        values = {n: to_plain(value, show=choose_filter(problem, n)) for n, value in values.items()}
    values["n_workers"] = problem.n_workers
    values["dim"] = problem.dim
    if device := attributes.get("_requested_device"):
        values |= {"device": str(device), "torch_steps": problem._has_torch_steps}
    origin = attributes.get("_origin")
    if isinstance(origin, DataOrigin):
        values["split"] = origin.rule or "owner"
        if origin.rule == "dirichlet":
            values["alpha"] = origin.alpha or DEFAULT_ALPHA
        if origin.fraction:
            values["test"] = origin.fraction
    return {name: to_plain(value) for name, value in values.items()}


def _list_described(problem: Problem) -> set[str]:
    """Return the names of the settings that the description of `problem` already states."""
    names = set(_IN_DESCRIPTION)
    if hasattr(problem, "_origin"):
        names |= {"split", "alpha", "equal"}
    if isinstance(problem, DatasetProblem):
        names |= {"data", "test", "regularizer", "regularization"}
    if getattr(problem, "_limits", None) is not None:
        names.add("hidden")
    if getattr(problem, "_convolutions", ()):
        names |= {"channels", "hidden"}
    if hasattr(problem, "_fuses_products"):  # a repeated run states it, but must keep its header
        names.add("fused")
    return names


def _shapes_problem(setting: Setting, default: object) -> bool:
    """Return True for a number or a choice that is in effect, but not for data or code."""
    items = setting.value if isinstance(setting.value, list) else [setting.value]
    if len(items) > _MAX_TITLED:
        return False
    if any(isinstance(item, list) or str(item).startswith("<") for item in items):
        return False
    if setting.source != GIVEN:
        return any(map(is_active_number, items))
    return bool(setting.value) or default is not None
