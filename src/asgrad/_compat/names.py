"""Deprecated names of module-level classes, functions and constants."""

from __future__ import annotations

from importlib import import_module

from asgrad._compat.modules import is_deprecated
from asgrad._compat.warn import warn_deprecated

TYPE_CHECKING = False  # importing typing would take longer than importing asgrad
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

_SCHEMES = {
    "HalfLocked": "ASSM",
    "Blocks": "PASSM",
    "Groups": "LAP",
    "PartialGroups": "LPP",
    "Federated": "FSGDLA",
}

RENAMED: dict[str, dict[str, str]] = {
    "asgrad": {"Training": "TrainingResult"},
    "asgrad.elastic": {"Schedule": "ElasticResult"},
    "asgrad.errors": {"KindError": "ArgumentTypeError"},
    "asgrad.kernels": {
        "Bound": "KernelPointer",
        "BoundType": "KernelPointerType",
        "called": "noinline",
        "check_own": "check_user_kernels",
        "is_ours": "is_builtin",
        "make_ready": "precompile",
        "piece": "jitable",
    },
    "asgrad.memory": _SCHEMES,
    "asgrad.memory.schemes": _SCHEMES,
    "asgrad.methods": {"Opening": "MethodInit"},
    "asgrad.methods.base": {
        "Method": "asgrad.methods.Method",
        "Opening": "MethodInit",
        "Server": "asgrad.methods.Server",
    },
    "asgrad.recipes": {
        "Bound": "RunConstants",
        "parts_of": "parse_replay_parts",
        "recipe_of": "parse_recipe",
        "recipes_of": "parse_recipes",
    },
    "asgrad.recipes.parser": {"rooms": "component_packages"},
    "asgrad.report": {
        "leave_page": "write_page_if_available",
        "live_line": "progress_callbacks",
        "logged": "asgrad.training.tensorboard.tensorboard_callback",
    },
    "asgrad.theorems": {
        "Condition": "TheoremCondition",
        "Promise": "Guarantee",
        "drawn": "random_assignment",
        "several": "multiple_local_steps",
        "symbols_of": "make_symbols",
        "weighed": "varying_weights",
    },
    "asgrad.theorems.formulas": {
        "shown": "format_formula",
        "symbols_of": "make_symbols",
        "value_of": "evaluate_formula",
    },
    "asgrad.theory": {
        "Rounds": "RoundComplexity",
        "arrived": "arrivals",
        "asked": "assignments",
        "constants_of": "estimate_constants",
        "enough_rounds": "rounds_upper_bound",
        "least_rounds": "rounds_lower_bound",
        "least_time": "time_lower_bound",
    },
    "asgrad.times": {"Away": "ScheduledOutages", "times_of": "parse_times"},
    "asgrad.trace": {"Fate": "JobStatus"},
    "asgrad.training": {"Ending": "StopReason", "Training": "TrainingResult"},
    "asgrad.training.tensorboard": {"logged": "tensorboard_callback"},
}
"""For each module, the current name of each deprecated one; a full path if it has moved."""


def deprecated_names(module: str) -> Callable[[str], Any]:
    """Return a module-level ``__getattr__`` that resolves the deprecated names of `module`."""

    def __getattr__(name: str) -> Any:
        if is_deprecated(f"{module}.{name}"):
            return import_module(f"{module}.{name}")
        new = RENAMED.get(module, {}).get(name)
        if new is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        source, _, new = (new if "." in new else f"{module}.{new}").rpartition(".")
        warn_deprecated(f"{module}.{name}", f"{source}.{new}")
        return getattr(import_module(source), new)

    return __getattr__
