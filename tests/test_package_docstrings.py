"""The modules that a package's docstring names exist."""

import ast
import re
from pathlib import Path

import pytest

import asgrad

ROOT = Path(asgrad.__file__).parent


def find_missing(docstring, folder):
    """Check the names that begin an item of a list, and those that end in .py or a slash."""
    heads = " ".join(re.findall(r"^(?:-|\d+\.) (`[^:\n]*`):", docstring, re.MULTILINE))
    names = re.findall(r"`([\w./]+)`", heads) + re.findall(r"`([\w/]+(?:\.py|/))`", docstring)
    stems = {path.with_suffix("").as_posix() for path in folder.rglob("*")}
    paths = {name: re.sub(r"\.py$|/$", "", name).replace(".", "/") for name in names}
    return [
        name
        for name, path in paths.items()
        if not any(stem.endswith(f"/{path}") for stem in stems)
        and not any((parent / name).exists() for parent in (folder.parent, ROOT))
    ]


def test_missing_modules_are_found():
    text = "- `prepared`, `plan`: see `loop.py`, `lop.py` and `x`."
    assert find_missing(text, ROOT / "engine/replay") == ["prepared", "lop.py"]


@pytest.mark.parametrize("path", sorted(ROOT.rglob("__init__.py")), ids=lambda p: p.parent.name)
def test_named_modules_exist(path):
    docstring = ast.get_docstring(ast.parse(path.read_text("utf-8")))
    assert find_missing(docstring, path.parent) == []
