"""Telling the user's modules, whose code is sent by value, from libraries, which are imported."""

from __future__ import annotations

import json
import os
import sys
import sysconfig
from functools import cache
from importlib.machinery import ExtensionFileLoader, ModuleSpec, NamespaceLoader, SourceFileLoader
from pathlib import Path
from types import ModuleType
from urllib.parse import urlparse
from urllib.request import url2pathname

from asgrad.errors import AsgradError, short_repr


def sends_modules() -> bool:
    """Return False if the user wants other processes to import the modules themselves."""
    setting = os.environ.get("ASGRAD_SEND_MODULES") or "1"
    if setting not in ("0", "1"):
        raise AsgradError(f"Ray: ASGRAD_SEND_MODULES must be 0 or 1, got {short_repr(setting)}.")
    return setting == "1"


def list_sent_modules() -> dict[str, ModuleType]:
    """Return the imported modules of the user's, except for packages with compiled extensions."""
    modules, libraries = {}, {"asgrad", "ray", *sys.stdlib_module_names}
    project = list_project_folders()
    for name, module in sys.modules.copy().items() if sends_modules() else ():
        package = name.partition(".")[0]
        if package in libraries or not issubclass(type(module), ModuleType):
            continue
        spec = object.__getattribute__(module, "__dict__").get("__spec__")  # loads no lazy module
        if not isinstance(spec, ModuleSpec) or spec.name != name:
            continue
        if isinstance(spec.loader, ExtensionFileLoader) or (
            name == package and _is_library(spec, project)
        ):
            libraries.add(package)
        elif isinstance(spec.loader, SourceFileLoader | NamespaceLoader):
            modules[name] = module
    packages = modules.keys() - libraries
    return {name: module for name, module in modules.items() if name.partition(".")[0] in packages}


def list_project_folders() -> set[Path]:
    """Return the working folder, and the folder of the script if there is one."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    return {Path.cwd().resolve(), *([Path(script).resolve().parent] if script else [])}


def list_import_folders() -> list[str]:
    """Return the entries of the import path in which the user's own files can lie."""
    return [folder for folder in map(os.path.abspath, sys.path) if not _holds_libraries(folder)]


def _is_library(spec: ModuleSpec, project: set[Path]) -> bool:
    """Return True if a top-level module is installed, unless as editable within the `project`."""
    locations = list(spec.submodule_search_locations or [spec.origin or ""])
    if any(_holds_libraries(os.path.dirname(location)) for location in locations):
        return True
    return any(
        path.is_relative_to(root)
        and not any(path.is_relative_to(own) or own.is_relative_to(root) for own in project)
        for path in (Path(location).resolve() for location in locations)
        for folder in sys.path
        for root in _list_editable_roots(folder)
    )


@cache
def _holds_libraries(folder: str) -> bool:
    path = Path(folder)
    return (
        not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
        or path.is_relative_to(sysconfig.get_path("stdlib"))
        or any(path.glob("*.dist-info"))  # from pip install --target
    )


@cache
def _list_editable_roots(folder: str) -> list[Path]:
    """Return the source folders of the editable installations that are recorded in `folder`."""
    files = Path(folder).glob("*.dist-info/direct_url.json")
    return [
        Path(url2pathname(urlparse(origin["url"]).path)).resolve()
        for origin in (json.loads(file.read_bytes()) for file in files)
        if origin.get("dir_info", {}).get("editable")
    ]
