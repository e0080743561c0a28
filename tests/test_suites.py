"""The list of slow test files is current and leaves quick tests in every package."""

from pathlib import Path

ROOT = Path(__file__).parents[1]
LINES = (ROOT / "tests/slow_tests.txt").read_text("utf-8").splitlines()
SLOW = {ROOT / line for line in LINES if not line.startswith("#")}


def test_slow_files_exist():
    assert [path for path in SLOW if not path.is_file()] == []


def test_every_package_has_a_quick_test_file():
    packages = [path.parent.name for path in ROOT.glob("src/asgrad/*/__init__.py")]
    assert packages
    assert [name for name in packages if set(ROOT.glob(f"tests/{name}/**/test_*.py")) <= SLOW] == []
