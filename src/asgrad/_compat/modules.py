"""Deprecated import paths of modules that were moved or removed."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

from asgrad._compat.warn import warn_deprecated

MOVED: dict[str, str] = {
    "asgrad.numerics": "asgrad.engine.replay",
    "asgrad.recipes.grammar": "asgrad.recipes.parser",
    "asgrad.simulation": "asgrad.engine.simulation",
    "asgrad.workers": "asgrad.training.workers",
}
"""The current path of each deprecated one."""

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
        warn_deprecated(old, replacement)
        current = import_module(source)

        def forward(name: str) -> object:
            if name == "__path__":  # submodules would be executed again under the old path
                raise AttributeError(name)
            return getattr(current, name)

        vars(module)["__getattr__"] = forward


def install() -> None:
    """Make the deprecated paths importable."""
    sys.meta_path.append(MovedModuleImporter())
