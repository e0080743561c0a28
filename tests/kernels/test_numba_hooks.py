"""Tests of the guard around Numba's private API."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from pathlib import Path
from pkgutil import resolve_name

import pytest
from numba.core.bytecode import FunctionIdentity

from asgrad.kernels import cache, compiler, decorators, numba_hooks

ROOT = Path(__file__).parents[2]
HOOKS = [(path, name) for path, names in numba_hooks.HOOKS.items() for name in names]


@pytest.mark.parametrize(("path", "name"), HOOKS)
def test_missing_hook_is_named(path, name, monkeypatch, error_line):
    numba_class = resolve_name(path)
    for base in numba_class.__mro__:
        if name in vars(base):
            monkeypatch.delattr(base, name)
    message = error_line(numba_hooks.check_hooks)
    assert f"has no {path.replace(':', '.')}.{name}; install a tested version" in message


def test_missing_unique_id_is_named(monkeypatch, error_line):
    monkeypatch.setattr(FunctionIdentity, "from_function", lambda function: object())
    assert "FunctionIdentity.unique_id" in error_line(numba_hooks.check_hooks)


def test_import_checks_hooks():
    code = "import numba.core.compiler as c; del c.CompilerBase._compile_bytecode\n"
    code += "import asgrad.kernels"
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert process.returncode == 1
    assert "has no numba.core.compiler.Compiler._compile_bytecode" in process.stderr


def test_every_override_is_guarded():
    subclasses = [
        cls
        for module in (cache, compiler, decorators)
        for cls in vars(module).values()
        if isinstance(cls, type) and cls.__module__ == module.__name__
    ]
    overrides = {
        (path, name)
        for path in numba_hooks.HOOKS
        for cls in subclasses
        if issubclass(cls, resolve_name(path))
        for name in vars(cls)
        if hasattr(resolve_name(path), name) and not name.startswith(("__", "_abc"))
    }
    assert ("numba.core.compiler:Compiler", "_compile_bytecode") in overrides
    assert overrides <= set(HOOKS)


def test_numba_is_capped_at_tested_version():
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    (requirement,) = (line for line in dependencies if line.startswith("numba"))
    major, minor = map(int, numba_hooks.TESTED_VERSION.split("."))
    assert requirement.endswith(f",<{major}.{minor + 1}")


def test_private_api_is_confined_to_kernels():
    package = ROOT / "src" / "asgrad"
    users = {
        path.relative_to(package).parts[0]
        for path in package.rglob("*.py")
        if re.search(
            r"numba\.(core|experimental)|from numba import .*\bcore\b|(from|import) llvmlite",
            path.read_text("utf-8"),
        )
    }
    assert users == {"kernels"}
