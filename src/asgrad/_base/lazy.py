"""Lazy package exports, which keep `import asgrad` and the start of worker processes fast."""

from __future__ import annotations

from importlib import import_module

TYPE_CHECKING = False  # importing typing would take longer than importing asgrad
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Any


def lazy_exports(package: str, modules: Mapping[str, str]) -> Callable[[str], Any]:
    """Return a package's ``__getattr__`` that imports each export on first use.

    Parameters
    ----------
    package : str
        The name of the package.
    modules : mapping of str to str
        The module that defines each export, absolute or relative to `package`. A subpackage is
        exported by mapping its name to its relative path.
    """

    def __getattr__(name: str) -> Any:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        module = import_module(modules[name], package)
        return module if modules[name] == f".{name}" else getattr(module, name)

    return __getattr__
