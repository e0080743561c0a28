"""Users' subclasses of asgrad's classes: their names, and the hooks that they define in vain."""

from __future__ import annotations

import dataclasses
import difflib
import gc
import inspect
import re
import sys
from abc import ABC
from collections.abc import Collection, Iterable, Iterator
from types import CodeType
from weakref import WeakSet

from asgrad.errors import AsgradError, warn

PLUGIN_MODULE_PREFIX = "_own_"
"""The start of the module name of a file that was loaded with ``asgrad --with``."""

_HOOKS_BY_USER = {
    "ag.Method": "start arrive alarm n_alarms n_entries",
    "methods and worker times": "begin",
    "methods and recipe parts": "tuning_range",
    "methods and stepsize rules": "theorems symbols",
    "gossip methods": "rule",
    "ag.stepsizes.StatefulStepsize": "observe",
    "stepsize rules, schedules, encoders, corrections, optimizers and ag.times.base.ScaledTimes": (
        "kernel"
    ),
    "recipe parts with a kernel": "parameters",
    "encoders, corrections and optimizers": "n_blocks",
    "encoders, optimizers and estimators": "for_workers",
    "corrections and optimizers": "parameters_for",
    "encoders": "fitted n_scratch n_bytes pack unpack feedback sends_codes",
    "optimizers": "count_blocks weight_decay",
    "ag.work.Work": "gradients local_stepsize",
    "ag.Estimator": (
        "compute receive direction for_encoder upload_size worker_state server_state sent"
    ),
    "ag.Times": "seconds",
    "problems": "gradient loss full_gradient local_gradient redraw",
}
_USERS = {hook: user for user, hooks in _HOOKS_BY_USER.items() for hook in hooks.split()}
"""For each hook, the kinds of class on which asgrad uses it."""
_OPTIONS = {"feedback", "sends_codes", "weight_decay", "theorems", "worker_state", "server_state"}
"""The hooks that are values. Under the other names, a value is the user's own data."""
_MIN_SIMILARITY = 0.85  # of a misspelled hook; "recieve" and "receive" have 0.86
_PACKAGE = re.compile(
    r"(asgrad\.(methods\.(parts\.)?\w+|training\.elastic|experiments\.papers|\w+))\."
)
"""Matches the start of a module's name: the package that lists the classes of its kind."""
_SHADOWED: WeakSet[type] = WeakSet()
"""The classes that `warn_of_builtin_name` has reported."""


def get_user_classes(cls: type) -> list[type]:
    """Return `cls` and its bases, in order of precedence, except those of asgrad and Python."""
    return [
        base for base in cls.__mro__ if _get_root(base) != "asgrad" and base not in (ABC, object)
    ]


def get_base_package(cls: type) -> str:
    """Return the asgrad package of a class's nearest built-in base, or an empty string."""
    matches = (_PACKAGE.match(base.__module__) for base in cls.__mro__)
    return next((match[1] for match in matches if match), "")


def has_inherited_name(cls: type) -> bool:
    """Return True if `cls` is user-defined and has the `name` of a built-in base class."""
    if _get_root(cls) == "asgrad" or not getattr(cls, "name", ""):
        return False
    return next(_get_root(base) for base in cls.__mro__ if "name" in vars(base)) == "asgrad"


def find_user_class(bases: Iterable[type], name: str) -> type | None:
    """Return the subclass of one of `bases` that this program defines with `name`, or None.

    A class that sets no `name` has its class name. A repeated definition, as in a notebook,
    replaces the earlier one.

    Raises
    ------
    AsgradError
        If different classes have that name.
    """
    bases = list(bases)
    if len(_find_named(bases, name)) > 1:
        gc.collect()  # a deleted class stays among the subclasses until it is collected
    classes = _find_named(bases, name)
    if len(classes) > 1:
        raise AsgradError(
            f"the name {name!r} belongs to several classes: {', '.join(sorted(classes))}; give "
            "each its own `name`, or pass an object instead of a string."
        )
    return next(iter(classes.values()), None)


def warn_of_shadowed_class(bases: Iterable[type], name: str, chosen: type) -> None:
    """Warn if `name` selects the built-in class `chosen`, although a user's class has it too."""
    if _get_root(chosen) != "asgrad":
        return
    for cls in _find_named(list(bases), name).values():
        is_global = getattr(sys.modules.get(cls.__module__), cls.__name__, None) is cls
        if is_global or cls not in _SHADOWED:  # a function's class may be out of use
            warn_of_builtin_name(cls, name)


def warn_of_builtin_name(cls: type, name: str) -> None:
    """Warn that the user's class `cls` has the `name` of a built-in one."""
    _SHADOWED.add(cls)
    warn(
        f"{cls.__name__}: the name {name!r} is also built in, so strings and loaded runs use the "
        "built-in class; choose another `name`."
    )


def _find_named(bases: list[type], name: str) -> dict[str, type]:
    """Return the user's current subclasses of `bases` that have `name`, by import path."""
    classes = {}
    for cls in _walk_subclasses(bases):
        module = cls.__module__
        if _get_root(cls) == "asgrad" or module.startswith(PLUGIN_MODULE_PREFIX):
            continue
        if (vars(cls).get("name") or cls.__name__) != name or inspect.isabstract(cls):
            continue
        current = getattr(sys.modules.get(module), cls.__qualname__, cls)
        if current is cls:
            classes[f"{module}.{cls.__qualname__}"] = cls
    return classes


def _walk_subclasses(bases: Iterable[type]) -> Iterator[type]:
    """Yield all subclasses of `bases`; those of one class come in order of definition."""
    for base in bases:
        subclasses: list[type] = type.__subclasses__(base)
        yield from subclasses
        yield from _walk_subclasses(subclasses)


def reject_ignored_hooks(component: object, known: Collection[str] = ()) -> None:
    """Raise if a user's class defines a misspelled hook, or one of another kind of class.

    A name that the user's own methods refer to is a helper, and is accepted. So are the optional
    hooks in `known`, which the base class does not declare.
    """
    cls = type(component)
    if _get_root(cls) == "asgrad":
        return
    user_classes = get_user_classes(cls)
    members = {name: value for base in user_classes[::-1] for name, value in vars(base).items()}
    if dataclasses.is_dataclass(cls):
        members = {field.name: None for field in dataclasses.fields(cls)} | members
    bases = (base for base in cls.__mro__ if base not in user_classes)
    declared = set(known).union(*({*vars(base), *inspect.get_annotations(base)} for base in bases))
    for name in sorted(members.keys() & _USERS.keys()):
        is_hook = name in _OPTIONS or _unwrap(members[name]) is not None
        if is_hook and name not in declared and name not in _collect_names(user_classes, name):
            raise AsgradError(
                f"{cls.__name__}: {name} would be ignored, because asgrad uses it only for "
                f"{_USERS[name]}; subclass one of those, or rename it. See docs/guide/extending.md."
            )
    unused_hooks = sorted((declared & _USERS.keys()) - members.keys())
    for name in sorted(members.keys() - declared - _USERS.keys()):
        if name.startswith("_") or _unwrap(members[name]) is None:
            continue
        similar = difflib.get_close_matches(name, unused_hooks, n=1, cutoff=_MIN_SIMILARITY)
        if similar and name not in _collect_names(user_classes, name):
            raise AsgradError(
                f"{cls.__name__}: asgrad never calls {name}. Did you mean {similar[0]}? If it is a "
                "helper, begin its name with an underscore."
            )


def _collect_names(classes: list[type], omit: str = "") -> set[str]:
    """Return the names that the methods of `classes` refer to, apart from the method `omit`."""
    members = (member for cls in classes for member in vars(cls).items())
    functions = (_unwrap(value) for name, value in members if name != omit)
    pending = [function.__code__ for function in functions if inspect.isfunction(function)]
    names: set[str] = set()
    while pending:
        code = pending.pop()
        is_generated = code.co_filename == "<string>" and code.co_name.startswith("__")
        if not is_generated:  # the methods that `dataclass` adds read every field
            names.update(code.co_names)
            pending += [value for value in code.co_consts if isinstance(value, CodeType)]
    return names


def _unwrap(member: object) -> object:
    """Return the function behind a method, property or kernel; None for a plain value."""
    for name in ("__func__", "fget", "func", "py_func", "__wrapped__"):
        member = getattr(member, name, member)
    return member if callable(member) else None


def _get_root(cls: type) -> str:
    return str(cls.__module__).partition(".")[0]
