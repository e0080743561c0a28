"""Finding the user's files that a worker may import although the driver has not."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec, resolve_name

from asgrad.training.workers.ray.user_modules import is_installed, read_source

_IMPORT = re.compile(r"import\b[ \t]*(\((?:#.*|[^)#])*+\)|[^\n;#]*)")
_BEFORE_IMPORT = re.compile(r"(?:^|[:;])\s*(?:from\b\s*([\w.]+)\s*)?$")


def find_late_imports(
    imported: Mapping[str, ModuleSpec], used: Iterable[str], scripts: Iterable[bytes]
) -> dict[str, ModuleSpec]:
    """Return the user's modules that are not `imported`, but that import statements name.

    The search reads the sources `scripts`, the modules `used`, and the modules that they name.
    """
    pending = _add_packages(used) + [name for each in scripts for name in list_imports(each, "")]
    specs: dict[str, ModuleSpec | None] = {}
    for name in pending:
        if name not in specs:
            spec = specs[name] = imported.get(name) or _find_unimported(name, specs)
            if spec and type(spec.loader) is SourceFileLoader:
                pending.extend(list_imports(read_source(spec), spec.parent or ""))
    late = {name: spec for name, spec in specs.items() if spec and name not in imported}
    compiled = _add_packages(
        name for name in late if type(late[name].loader) is ExtensionFileLoader
    )
    files = [name for name in late if type(late[name].loader) is SourceFileLoader]
    # A folder without __init__.py counts as a package only if one of the files is in it.
    names = _add_packages(name for name in files if name.partition(".")[0] not in compiled)
    return {name: late[name] for name in names if name in late}


def _find_unimported(name: str, packages: Mapping[str, ModuleSpec | None]) -> ModuleSpec | None:
    """Return the spec of a user's module that is not imported, without importing its package."""
    if name in sys.modules or name in sys.stdlib_module_names:
        return None
    parent, _, last = name.rpartition(".")
    if not parent:
        with suppress(ImportError):
            found = find_spec(name)
            return None if found is None or is_installed(found) else found
    package = packages.get(parent)
    if not (package and package.submodule_search_locations):
        return None
    # With the full name, a folder without __init__.py would need its package in sys.modules.
    if found := PathFinder.find_spec(last, list(package.submodule_search_locations)):
        found.name = name
        if found.submodule_search_locations:
            found.submodule_search_locations = list(found.submodule_search_locations)
    return found


@cache
def list_imports(source: bytes, package: str) -> list[str]:
    """Return the modules that the import statements may load, each after its packages.

    The text is searched, because parsing a large checkout takes longer than all other work on it.
    A match inside a string is harmless, since workers fetch only what they import.
    """
    text = re.sub(r"\\\r?\n", " ", source.decode("utf-8-sig", "replace"))
    names: list[str] = []
    for match in _IMPORT.finditer(text):
        line_start = text.rfind("\n", 0, match.start()) + 1
        if before := _BEFORE_IMPORT.search(text[line_start : match.start()]):
            targets = re.findall(r"(?:^|[(,])\s*(\w[\w.]*|\*)", re.sub("#.*", "", match[1]))
            with suppress(ImportError):  # a relative import outside a package
                prefix = f"{resolve_name(before[1], package)}." if before[1] else ""
                names.extend(prefix + target for target in targets)
    return _add_packages(names)


def _add_packages(names: Iterable[str]) -> list[str]:
    """Return `names` and their packages, with each package before its modules."""
    return sorted({name.rsplit(".", n)[0] for name in names for n in range(name.count(".") + 1)})
