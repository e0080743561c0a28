"""Plugin files: user-defined classes that are loaded with ``asgrad --with FILE.py``."""

from __future__ import annotations

import hashlib
import inspect
import os
import re
import sys
import traceback
import warnings
from pathlib import Path
from types import ModuleType

from asgrad._base.catalog import PLUGIN_CLASSES, catalogue, public_name, spec_name
from asgrad._base.limits import MAX_CONFIG_BYTES, read_limited
from asgrad._base.shell import quoted
from asgrad._base.subclasses import PLUGIN_MODULE_PREFIX, get_base_package, has_inherited_name
from asgrad.errors import AsgradError, AsgradWarning, UnknownNameError, describe_error, short_repr

_PROBLEMS = "asgrad.problems"
_LOADED: dict[str, str] = {}
"""The SHA-256 of each loaded plugin file, by path."""
_MISSING: list[str] = []
"""The plugin files that the most recently read run used, but that are not loaded."""
RESUMED_FILES: list[dict[str, str]] = []
"""The `plugin_files` of a resumed run that compares their code itself, and needs no warning."""


def load_plugin(path: str | Path) -> None:
    """Execute a Python file and add its subclasses of asgrad's classes to the catalog.

    A class is registered under its `name` attribute, or else its class name. It must be a dataclass
    to accept parameters.

    Raises
    ------
    AsgradError
        If the file cannot be read or executed, defines no such class, or uses an invalid name.
    """
    source = _read_source(path)
    module = _execute(path, source)
    classes = [
        cls
        for cls in vars(module).values()
        if isinstance(cls, type)
        and cls.__module__ == module.__name__
        and not inspect.isabstract(cls)
        and get_base_package(cls)
    ]
    if not classes:
        raise AsgradError(
            f"{path} defines no method, recipe part, worker time model or problem; see "
            "docs/guide/extending.md."
        )
    for cls in classes:
        _register(path, cls)
    _LOADED[str(path)] = hashlib.sha256(source).hexdigest()


def execute_file(path: str | Path) -> ModuleType:
    """Execute a user's Python file and return it as a module, without registering anything."""
    return _execute(path, _read_source(path))


def _read_source(path: str | Path) -> bytes:
    try:
        source = read_limited(Path(path), MAX_CONFIG_BYTES)
    except OSError as error:
        raise AsgradError(f"{path} cannot be read: {error.strerror}.") from error
    if b"\0" in source:  # some editors save UTF-16
        raise AsgradError(f"{path} is not encoded in UTF-8; save it as UTF-8.")
    return source


def _execute(path: str | Path, source: bytes) -> ModuleType:
    """Execute a plugin's source and return it as a module that is not in `sys.modules`."""
    name = PLUGIN_MODULE_PREFIX + Path(path).stem
    if (folder := str(Path(path).resolve().parent)) not in sys.path:
        sys.path.append(folder)  # the file may import its siblings
    try:
        module = sys.modules[name] = ModuleType(name)  # dataclasses resolve annotations there
        module.__file__ = str(path)
        del module.__spec__  # with None, tracebacks warn of a missing loader
        exec(compile(source, str(path), "exec"), vars(module))
    except (Exception, SystemExit) as error:  # a script may call sys.exit()
        lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__)[1:]]
        where = f", line {lines[0]}" if lines else ""
        raise AsgradError(
            f"{path}{where} cannot be run: {describe_error(error, locate=False)}"
        ) from error
    finally:
        del sys.modules[name]  # so that Ray pickles the classes by value, not by import path
    return module


def _register(path: str | Path, cls: type) -> None:
    """Add a class from the plugin file `path` to the catalog."""
    package = get_base_package(cls)
    # An inherited problem name denotes a whole family of problems, so it is ignored.
    name = (vars(cls).get("name") if package == _PROBLEMS else spec_name(cls)) or cls.__name__
    if has_inherited_name(cls) and package != _PROBLEMS:
        name = cls.__name__
    if re.search(r'[:+|,"\x00-\x1f]', str(name)):
        raise AsgradError(
            f'{path}: a name must not contain : + | , " or line breaks, which are recipe syntax, '
            f"got {short_repr(name)}."
        )
    if name in catalogue(sys.modules[package]):
        raise AsgradError(
            f"{path}: the name {name!r} is already in use; give {cls.__name__} a different `name`."
        )
    PLUGIN_CLASSES.setdefault(public_name(package), {})[name] = cls


def plugin_problems() -> dict[str, type]:
    """Return the problem classes loaded from plugin files, by name."""
    return PLUGIN_CLASSES.get(_PROBLEMS, {})


def plugin_files() -> dict[str, str]:
    """Return the SHA-256 of each loaded plugin file, by absolute path."""
    return {os.path.abspath(path): digest for path, digest in _LOADED.items()}


def check_plugin_files(files: dict[str, str]) -> None:
    """Compare a stored run's `plugin_files` with the loaded ones, and warn about changes.

    Missing files are recorded for error hints but never executed, since a run folder is untrusted.
    """
    current = _find_loaded(files)
    missing = [path for path, digest in current.items() if digest is None]
    _MISSING[:] = [path if os.path.exists(path) else Path(path).name for path in missing]
    is_compared = any({*files.values()} == {*each.values()} for each in RESUMED_FILES)
    for name in () if is_compared else list_changed_plugins(files):
        message = f"{name} has changed since the run; results may differ."
        warnings.warn(message, AsgradWarning, stacklevel=2)


def list_changed_plugins(files: dict[str, str]) -> list[str]:
    """Return the names of a stored run's `plugin_files` that were loaded with other contents."""
    current = _find_loaded(files)
    return [Path(path).name for path in files if current[path] not in (None, files[path])]


def _find_loaded(files: dict[str, str]) -> dict[str, str | None]:
    """Return the digest with which each of the `files` was loaded, perhaps from another folder."""
    loaded = plugin_files()
    moved = {Path(path).name: digest for path, digest in loaded.items() if path not in files}
    return {path: loaded.get(path, moved.get(Path(path).name)) for path in files}


def command_prefix() -> str:
    """Return "asgrad" followed by a --with option for each loaded or missing plugin file."""
    return " ".join(["asgrad", *(f"--with {quoted(path)}" for path in [*_LOADED, *_MISSING])])


def add_plugin_hint(error: UnknownNameError) -> UnknownNameError:
    """Return `error`, extended with the command that loads any missing plugin files."""
    if not _MISSING:
        return error
    return UnknownNameError(
        f"{error} The run used a plugin file; to load its names, run {command_prefix()} ..."
    )
