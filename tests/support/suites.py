"""A pytest plugin that assigns the tests to suites and processes."""

from __future__ import annotations

import os
import re
from importlib import import_module
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers

from asgrad._base.system import cpu_count

RAY = "Ray"
"""The group of tests that start Ray, so that no two clusters run at once."""
ROOT = Path(__file__).parents[2]
FIRST = (
    RAY,
    str(ROOT / "tests/training/elastic/test_processes.py"),
    str(ROOT / "tests/training/workers/test_workers.py"),
)
"""Groups that start first, because they are the longest."""
_SLOW_FILE = re.compile(r"^pytestmark = (.*\n(?= ))*.*pytest\.mark\.slow", re.MULTILINE)
_LARGE_PACKAGE = re.compile(r"torch|flwr|flower", re.IGNORECASE)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that `make test` uses."""
    parser.addoption("--quick", action="store_true", help="do not import files of slow tests")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the tests' helpers in search of doctests, or with --quick the slow files.

    `-m` deselects tests only after importing them, which may need packages that are not installed.
    """
    path = collection_path
    is_module = path.is_relative_to(ROOT / "tests") and path.suffix == ".py"
    if is_module and not path.name.startswith("test_"):
        return True
    if not config.getoption("quick"):
        return None
    if path.is_dir() and path.is_relative_to(ROOT / "tests"):  # its conftest.py would be imported
        return not any(map(has_quick_tests, path.rglob("test_*.py"))) or None
    return (path.suffix == ".py" and not has_quick_tests(path)) or None


def has_quick_tests(path: Path) -> bool:
    """Return False if the text of a test file or a source file shows that it has no quick test."""
    text = path.read_text("utf-8")
    if path.is_relative_to(ROOT / "src"):
        return ">>>" in text and not _LARGE_PACKAGE.search(text)
    return "@pytest.mark.quick" in text or not _SLOW_FILE.search(text)


def pytest_configure(config: pytest.Config) -> None:
    """Make the suites repeatable, and in CI complete: there a missing package is an error."""
    settings.register_profile("repeatable", derandomize=True)
    if config.getoption("markexpr") != "soak":
        settings.load_profile("repeatable")
        # Hypothesis also draws the constants of imported modules, which depend on earlier tests.
        providers.is_local_module_file = lambda path: False
    if os.environ.get("ASGRAD_REQUIRE_PACKAGES"):
        pytest.importorskip = lambda name, **_: import_module(name)


def pytest_xdist_auto_num_workers() -> int:
    """Use one process more than there are CPUs, because many tests spend time waiting."""
    return cpu_count() + 1


@pytest.hookimpl(tryfirst=True)  # before -m selects tests and xdist reads the groups
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Assign each test to a process group, and mark the slow tests.

    The tests of a file form one group, because they share fixtures and kernels. All tests that
    start Ray form one group and are slow. A test parametrized over worker backends runs on a real
    Ray only in its first case, and only if marked `on_ray`. Its other Ray cases belong to
    `make soak`; the fake Ray, which runs the same code, covers them all.
    """
    seen: set[str] = set()
    for item in items:
        params = item.callspec.params if hasattr(item, "callspec") else {}
        if "ray" in (params.get("kind"), params.get("real")):
            if item.originalname in seen or not item.get_closest_marker("on_ray"):
                item.add_marker(pytest.mark.soak)
            seen.add(item.originalname)
        if not item.get_closest_marker("xdist_group"):
            named = {value for value in params.values() if isinstance(value, str)}
            starts_ray = {"ray", "real_ray"} & {*item.fixturenames, *named}
            item.add_marker(pytest.mark.xdist_group(RAY if starts_ray else str(item.path)))
        is_doctest = isinstance(item, pytest.DoctestItem)
        if _group(item) == RAY or (is_doctest and not has_quick_tests(item.path)):
            item.add_marker(pytest.mark.slow)
    items.sort(key=lambda item: FIRST.index(group) if (group := _group(item)) in FIRST else 9)


def _group(item: pytest.Item) -> str:
    """Return the name of a test's process group."""
    return str(item.get_closest_marker("xdist_group").args[0])
