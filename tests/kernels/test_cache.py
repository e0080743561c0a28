"""Machine code that is kept is used while every source that it was made of is as it was."""

from __future__ import annotations

import importlib
import subprocess
import sys

import pytest
from numba import types

from asgrad.kernels import cache as code_cache
from asgrad.kernels import inlined
from asgrad.kernels.cache import is_cached

_KERNEL = """
from numba import types
from asgrad.kernels import compiled
import factors
from factors import OFFSET, twice

@compiled(types.int64(types.int64))
def line(n):
    return factors.SLOPE * twice(n) + OFFSET
"""
_FACTORS = """
from asgrad.kernels import inlined, piece
from deeper import one

SLOPE, OFFSET = 3, 0

@inlined
def twice(n):
    return n + n + one(0) - 1
"""
_DEEPER = """
from asgrad.kernels import piece

@piece
def one(n):
    return n + 1
"""


@pytest.fixture
def line(tmp_path, monkeypatch):
    """Write sources and import the kernel; return its value, and how much code was loaded."""
    monkeypatch.setattr(code_cache.numba.config, "CACHE_DIR", str(tmp_path / "kept"))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (tmp_path / "lines.py").write_text(_KERNEL)

    def line(factors=_FACTORS, deeper=_DEEPER) -> tuple[int, int]:
        (tmp_path / "factors.py").write_text(factors)
        (tmp_path / "deeper.py").write_text(deeper)
        for name in ("lines", "factors", "deeper"):
            sys.modules.pop(name, None)
        importlib.invalidate_caches()
        made = importlib.import_module("lines").line
        return made(5), sum(made._maker._cache_hits.values())

    yield line
    for name in ("lines", "factors", "deeper"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("changed", "value"),
    [
        ({"factors": _FACTORS.replace("n + n", "n + n + n")}, 45),
        ({"factors": _FACTORS.replace("3, 0", "3, 7")}, 37),
        ({"factors": _FACTORS.replace("3, 0", "4, 0")}, 40),
        ({"deeper": _DEEPER.replace("n + 1", "n + 2")}, 33),
    ],
    ids=["a function", "a number", "a number by its module", "what a function calls"],
)
def test_what_another_file_gives_to_a_kernel_counts(changed, value, line):
    assert line() == (30, 0)
    assert line() == (30, 1)
    assert line(**changed) == (value, 0)
    assert line(**changed) == (value, 1)
    assert line() == (30, 0)


def test_what_a_kernel_does_not_use_does_not_count(line):
    line()
    others = _FACTORS + "\nUNUSED = 1\n\n@inlined\ndef thrice(n):\n    return 3 * n\n"
    assert line(factors=others) == (30, 1)


def test_code_of_older_sources_does_not_count_as_kept(line):
    line()
    assert is_cached(sys.modules["lines"].line._maker)
    line(factors=_FACTORS.replace("n + n", "n * 2"))
    sys.modules["factors"].OFFSET = 1
    sys.modules["lines"].OFFSET = 1
    fresh = code_cache.CodeCache(sys.modules["lines"].line.py_func)
    assert not fresh.has_any()


def test_code_of_what_returns_nothing_serves_calls_from_python_too(tmp_path, monkeypatch):
    """A kernel declares that; of a call from Python only the arguments are known."""
    monkeypatch.setattr(code_cache.numba.config, "CACHE_DIR", str(tmp_path))
    function = inlined(_nothing)
    declared = types.void(types.int64)
    function.compile(declared)
    loaded = function._cache.load_overload((types.int64,), function.targetctx)
    assert loaded.signature == declared


@pytest.mark.skipif(bool(code_cache.numba.config.BOUNDSCHECK), reason="all looks at every index")
def test_code_that_looks_at_every_index_stands_beside_that_which_does_not(line, monkeypatch):
    """Both are found again, whichever was made last."""
    assert line() == (30, 0)
    monkeypatch.setattr(code_cache.numba.config, "BOUNDSCHECK", 1)
    assert line() == (30, 0)
    assert line() == (30, 1)
    monkeypatch.setattr(code_cache.numba.config, "BOUNDSCHECK", None)
    assert line() == (30, 1)


def _nothing(n):
    """Return nothing."""


def test_code_of_the_sources_before_is_not_taken_for_that_of_a_new_index(line, monkeypatch):
    """As a process finds it while another is writing, or after that was killed."""
    assert line() == (30, 0)
    changed = _FACTORS.replace("3, 0", "4, 0")
    with monkeypatch.context() as patch:
        patch.setattr("numba.core.caching.IndexDataCacheFile._save_data", lambda *_: None)
        assert line(changed) == (40, 0)
    assert line(changed) == (40, 0)
    assert line(changed) == (40, 1)


_TWINS = """
from typing import NamedTuple
import numpy as np
from numba import types
from asgrad.kernels import called, compiled, entry_point
from asgrad.kernels.struct_ref import reference_to

class Box(NamedTuple):
    numbers: np.ndarray

@called
def _count_up(box):
    for i in range(box.numbers.size):
        box.numbers[i] = i + 1

def _fill(box):
    _count_up(box)

def filled(dtype):
    room = np.zeros(4, dtype)
    signature = types.void(reference_to(Box(room)))
    entry_point(compiled(signature)(_fill), signature)(Box(room[:2]))
    return room.tolist()
"""


def test_helpers_that_two_processes_have_made_are_not_taken_for_each_other(tmp_path, monkeypatch):
    """Each process would give its helper the same number, and single precision would then be
    written as double: beyond the end of the array."""
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "kept"))
    (tmp_path / "twins.py").write_text(_TWINS)
    for dtypes in (["float64"], ["float32"], ["float64", "float32"]):
        code = f"import twins; print([twins.filled(dtype) for dtype in {dtypes}])"
        said = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True)
        assert said.strip() == str([[1.0, 2.0, 0.0, 0.0]] * len(dtypes))
