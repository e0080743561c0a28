"""Tests of the invalidation of cached machine code."""

from __future__ import annotations

import importlib
import logging
import math
import subprocess
import sys

import numpy as np
import pytest
from numba import types

from asgrad._base import locks
from asgrad.kernels import cache as code_cache
from asgrad.kernels import compiler, inlined
from asgrad.kernels.cache import is_cached

pytestmark = pytest.mark.slow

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
from asgrad.kernels import inlined, jitable
from deeper import one

SLOPE, OFFSET = 3, 0

@inlined
def twice(n):
    return n + n + one(0) - 1
"""
_DEEPER = """
from asgrad.kernels import jitable

@jitable
def one(n):
    return n + 1
"""


@pytest.fixture
def line(tmp_path, monkeypatch):
    """A function that writes and imports a kernel, and returns its value and cache hits."""
    monkeypatch.setattr(code_cache.numba.config, "CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (tmp_path / "lines.py").write_text(_KERNEL)

    def line(factors=_FACTORS, deeper=_DEEPER) -> tuple[int, int]:
        (tmp_path / "factors.py").write_text(factors)
        (tmp_path / "deeper.py").write_text(deeper)
        for name in ("lines", "factors", "deeper"):
            sys.modules.pop(name, None)
        importlib.invalidate_caches()
        kernel = importlib.import_module("lines").line
        return kernel(5), sum(kernel._dispatcher._cache_hits.values())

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
def test_change_in_dependency_invalidates_cache(changed, value, line):
    assert line() == (30, 0)
    assert line() == (30, 1)
    assert line(**changed) == (value, 0)
    assert line(**changed) == (value, 1)
    assert line() == (30, 0)


def test_compilation_is_logged_once_and_loading_is_not(line, caplog, monkeypatch):
    logger = logging.getLogger("asgrad.kernels")
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    monkeypatch.setattr(logger, "propagate", False)
    caplog.set_level(logging.INFO, logger.name)
    line()
    caplog.clear()
    compiler._announce_compilation.cache_clear()  # as in a new process
    assert line() == (30, 1)
    assert not caplog.records
    assert line(_FACTORS.replace("3, 0", "4, 0")) == (40, 0)
    assert line(_FACTORS.replace("3, 0", "5, 0")) == (50, 0)
    ((name, level, message),) = caplog.record_tuples
    assert (name, level) == ("asgrad.kernels", logging.INFO)
    assert message.startswith("Compiling kernels")


def test_unrelated_change_keeps_cache(line):
    line()
    others = _FACTORS + "\nUNUSED = 1\n\n@inlined\ndef thrice(n):\n    return 3 * n\n"
    assert line(factors=others) == (30, 1)


def test_stale_code_does_not_count_as_cached(line):
    line()
    assert is_cached(sys.modules["lines"].line._dispatcher)
    line(factors=_FACTORS.replace("n + n", "n * 2"))
    sys.modules["factors"].OFFSET = 1
    sys.modules["lines"].OFFSET = 1
    fresh = code_cache.CodeCache(sys.modules["lines"].line.py_func)
    assert not fresh.has_any()


def test_void_function_has_one_cache_entry(tmp_path, monkeypatch):
    """A kernel declares its return type, whereas a Python call gives only argument types."""
    monkeypatch.setattr(code_cache.numba.config, "CACHE_DIR", str(tmp_path))
    function = inlined(_nothing)
    declared = types.void(types.int64)
    function.compile(declared)
    loaded = function._cache.load_overload((types.int64,), function.targetctx)
    assert loaded.signature == declared
    assert is_cached(function, declared)
    assert not is_cached(function, types.void(types.float32))


@pytest.mark.skipif(
    bool(code_cache.numba.config.BOUNDSCHECK), reason="bounds checking is already on"
)
def test_bounds_checked_code_is_cached_separately(line, monkeypatch):
    assert line() == (30, 0)
    monkeypatch.setattr(code_cache.numba.config, "BOUNDSCHECK", 1)
    assert line() == (30, 0)
    assert line() == (30, 1)
    monkeypatch.setattr(code_cache.numba.config, "BOUNDSCHECK", None)
    assert line() == (30, 1)


def _nothing(n):
    """Return nothing."""


def test_stale_code_under_new_index_is_ignored(line, monkeypatch):
    """This occurs while another process is writing, or after it was killed."""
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
from asgrad.kernels import noinline, compiled, entry_point
from asgrad.kernels.struct_ref import struct_ref_type

class Box(NamedTuple):
    numbers: np.ndarray

@noinline
def _count_up(box):
    for i in range(box.numbers.size):
        box.numbers[i] = i + 1

def _fill(box):
    _count_up(box)

def filled(dtype):
    values = np.zeros(4, dtype)
    signature = types.void(struct_ref_type(Box(values)))
    entry_point(compiled(signature)(_fill), signature)(Box(values[:2]))
    return values.tolist()
"""


@pytest.mark.long
def test_helpers_from_different_processes_do_not_collide(tmp_path, monkeypatch):
    """With equal symbol names, float64 code would write past the end of the float32 array."""
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "cache"))
    (tmp_path / "twins.py").write_text(_TWINS)
    for dtypes in (["float64"], ["float32"], ["float64", "float32"]):
        code = f"import twins; print([twins.filled(dtype) for dtype in {dtypes}])"
        output = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True)
        assert output.strip() == str([[1.0, 2.0, 0.0, 0.0]] * len(dtypes))


def test_code_of_another_processor_is_not_loaded(tmp_path):
    """Without shared locks, one processor's index can point to the other's code."""
    files = {}
    for processor in ("old", "new"):
        (tmp_path / processor).mkdir()
        files[processor] = code_cache._StampedCacheFile(str(tmp_path / processor), "f", "sources")
        files[processor].save(("signature", processor), f"{processor} code")
    assert files["old"].load(("signature", "old")) == "old code"
    [code] = (tmp_path / "new").glob("*.nbc")
    code.replace(tmp_path / "old" / code.name)
    assert files["old"].load(("signature", "old")) is None


def test_busy_lock_is_awaited_once_and_nothing_is_stored(line, tmp_path, monkeypatch):
    def record(folder, timeout):
        timeouts.append(timeout)
        return locks.locked_entries_within(folder, timeout)

    timeouts = []
    line()
    monkeypatch.setattr(code_cache, "_LOCK_TIMEOUT", 0.02)
    monkeypatch.setattr(code_cache, "locked_entries_within", record)
    edited = _FACTORS.replace("3, 0", "3, 7")
    with locks.locked_entries(next(tmp_path.rglob("lines.*.nbi")).parent):
        assert [line(edited), line(edited)] == [(37, 0), (37, 0)]
    assert sum(timeouts) == 0.02
    assert [line(edited), line(edited)] == [(37, 0), (37, 1)]


def test_fingerprint_asks_numpy_for_no_deprecated_name(monkeypatch):
    """NumPy warns when it is asked for a deprecated name, which a kernel may use otherwise."""

    def kernel(x):
        return math.exp(np.sum(x))

    def record(name):
        asked.append(name)
        raise AttributeError(name)

    asked = []
    monkeypatch.setattr(np, "__getattr__", record)
    code_cache.fingerprint(kernel)
    assert "math" not in asked
