"""Deprecated import paths of modules that were moved or removed."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

from asgrad._compat.warn import warn_deprecated

_COMPARISON = "asgrad.experiments.comparison"
_STAGES = {
    "_difference": "verdicts",
    "_setup_record": "findings",
    "follow_up": "measuring",
    "horizon": "measuring",
    "lanes": "measuring",
    "outcomes": "findings",
    "records": "findings",
    "selection": "measuring",
    "speedup": "verdicts",
    "tuning_records": "findings",
    "verdict": "verdicts",
}
"""The package of each module that was directly in `comparison` up to release 0.9.0.

These define a public name, whose path editors insert, or a class in users' pickles of results.
"""

MOVED: dict[str, str] = {
    **{f"{_COMPARISON}.{name}": f"{_COMPARISON}.{stage}.{name}" for name, stage in _STAGES.items()},
    "asgrad.numerics": "asgrad.engine.replay",
    "asgrad.recipes.grammar": "asgrad.recipes.parser",
    "asgrad.simulation": "asgrad.engine.simulation",
    "asgrad.workers": "asgrad.training.workers",
}
"""The current path of each deprecated one."""

EXPORTED_BY: dict[str, str] = {
    f"{_COMPARISON}.{name}": "asgrad.experiments"
    for name in ("_difference", "outcomes", "records", "speedup", "tuning_records", "verdict")
}
"""The public package that the warning names, if a moved module is internal."""

REMOVED: dict[str, tuple[str, str]] = {
    "asgrad.transforms": ("asgrad.encoders", "asgrad.recipes.deprecated"),
}
"""For each removed module, its replacement and the module that emulates it."""


def is_deprecated(module: str) -> bool:
    """Return whether `module` is a deprecated import path."""
    return module in MOVED or module in REMOVED


class MovedModuleImporter:
    """An import hook that serves each deprecated path as a proxy of the current module."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return a module spec if `name` is a deprecated import path, else None."""
        return ModuleSpec(name, self) if is_deprecated(name) else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Return None, so that the import system creates an ordinary module object."""

    def exec_module(self, module: ModuleType) -> None:
        """Warn, and make the deprecated `module` forward attribute access to its replacement."""
        old = module.__name__
        replacement, source = REMOVED[old] if old in REMOVED else (MOVED[old], MOVED[old])
        warn_deprecated(old, EXPORTED_BY.get(old, replacement))
        current = import_module(source)

        def forward(name: str) -> object:
            if name == "__path__":  # submodules would be executed again under the old path
                raise AttributeError(name)
            if name == "__all__" and name not in vars(current):  # for `import *`
                return [key for key in vars(current) if not key.startswith("_")]
            return getattr(current, name)

        vars(module)["__getattr__"] = forward


def install() -> None:
    """Make the deprecated paths importable."""
    sys.meta_path.append(MovedModuleImporter())
