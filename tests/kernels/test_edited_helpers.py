"""A kernel notices every kind of edit in another file, in the same process and in a new one."""

import json
import subprocess
import sys

import pytest

# The kernel's expression, the helper file with a gap, and the texts that give 1 and then 2.
EDITS = {
    "constant": ("h.f()", "@inlined\ndef f(): return {}", "1", "2"),
    "name": ("h.f()", "@inlined\ndef f(): return {}(1, 2)", "min", "max"),
    "default": ("h.f()", "@inlined\ndef f(a={}): return a", "1", "2"),
    "parameters": ("h.f(a=1, b=2)", "@inlined\ndef f({0}): return {0[0]}", "a, b", "b, a"),
    "helper": ("h.f()", "f = {}", "one", "two"),
    "known_helper": ("h.z() + 0 * h.one() * h.two()", "z = {}", "one", "two"),
    "default_helper": (
        "h.f()",
        "@inlined\ndef g(): return {}\n@inlined\ndef f(g=g): return g()",
        *"12",
    ),
    "nested_module": ("h.inner.A", "inner = type(np)('inner')\ninner.A = {}", "1", "2"),
    "enum": ("h.E.A.value", "class E(enum.Enum): A = {}", "1", "2"),
    "enum_member": ("h.A.value", "class E(enum.Enum): X, Y = 1, 2\nA = E.{}", "X", "Y"),
    "named_tuple": ("h.T.a", "T = collections.namedtuple('N', '{}')(1, 2)", "a b", "b a"),
    "ufunc": ("h.f(1.0, 2.0)", "f = np.{}", "minimum", "maximum"),
    "type": ("1 + h.F(256) / 256", "F = numba.{}", "uint8", "int64"),
    "vectorized": ("h.f(1.0)", "@numba.vectorize\ndef f(x): return {}", "1", "2"),
    "numba_cache": ("h.cached()", "A = {}\nfrom cached import cached", "1", "2"),
}
HELPERS = """import collections, enum, numba, numpy as np
from asgrad.kernels import inlined
@inlined
def one(): return 1
@inlined
def two(): return 2
"""
CACHED = "import numba, h_numba_cache as h\n@numba.njit(cache=True)\ndef cached(): return h.A"
PROGRAM = """
import importlib, json, pathlib, sys
from asgrad.kernels.refresh import refresh_kernels
results = {}
for name, text in json.load(sys.stdin):
    pathlib.Path(f"h_{name}.py").write_text(text)
    importlib.invalidate_caches()
    module = importlib.import_module(f"k_{name}")
    importlib.reload(module.h)
    refresh_kernels(module.kernel)
    try:
        results.setdefault(name, []).append(module.kernel())
    except Exception as error:
        results[name].append(repr(error))
print(json.dumps(results))
"""


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    folder = tmp_path_factory.mktemp("helpers")
    (folder / "cached.py").write_text(CACHED)
    for name, (expression, *_) in EDITS.items():
        text = f"import h_{name} as h\n@h.inlined\ndef kernel(): return float({expression})"
        (folder / f"k_{name}.py").write_text(text)

    def run(*versions):
        files = [
            (name, HELPERS + text.format(values[version]))
            for name, (_, text, *values) in EDITS.items()
            for version in versions
        ]
        command = [sys.executable, "-B", "-c", PROGRAM]
        output = subprocess.check_output(command, cwd=folder, input=json.dumps(files), text=True)
        return json.loads(output)

    return run(0, 1), run(0)


@pytest.mark.slow
@pytest.mark.parametrize("name", EDITS)
def test_edit_takes_effect(name, results):
    first_process, second_process = results
    assert first_process[name] + second_process[name] == [1, 2, 1]
