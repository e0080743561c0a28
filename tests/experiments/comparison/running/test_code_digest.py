"""The digest differs after an edit that a run can reach, and only then."""

import os
import subprocess
import sys
import tracemalloc

import numpy as np
import pytest

from asgrad.experiments.comparison.running.code_digest import digest_code
from asgrad.experiments.comparison.running.code_record import list_changes

HEADER = """
import collections, dataclasses, enum, fractions, functools, math, types, typing
import numpy as np
import asgrad as ag

class Base:
    factor = 1
    def __call__(self): return self.weigh() * self.factor
    def weigh(self): return 1
"""
READ = "value = @@\ndef root(): return value"
CONFIG = """
@dataclasses.dataclass(slots=True)
class Config:
    decay: int = {}
    title: str = "{}"
def root(): return Config().decay
"""
PROXY = """
class Proxy:
    def __init__(self, **values): self._values = values
    def __getattr__(self, name): return self._values[name]
config = Proxy(decay=@@)
def root(): return config.decay
"""
DISPATCH = """
class Own:
    kind = "linear"
    def __call__(self): return getattr(self, f"_weigh_{self.kind}")()
    def _weigh_linear(self): return @@
root = Own()
"""
INHERITED_SLOT = """
class First: __slots__ = ("decay",)
class Second(First): __slots__ = ()
config = Second()
config.decay = @@
def root(): return config.decay
"""
ENUM = """
class Kind(enum.Enum):
    LINEAR = 1
    def weigh(self): return @@
kind = Kind.LINEAR
def root(): return kind.weigh()
"""


def is_edit(script, *parts):
    digests = []
    for part in parts:
        exec(HEADER + script.replace("@@", part), variables := {"__name__": "script"})
        digests.append(digest_code(variables["root"]))
    return bool(list_changes(*digests))


@pytest.mark.parametrize(
    ("script", "old", "new"),
    [
        ("class Own(Base):\n @@\nroot = Own()", "pass", "def weigh(self): return 2"),
        ("class Own(Base):\n @@\nroot = Own()", "pass", "factor = 2"),
        ("root = Base()\n@@", "", "root.factor = 2"),
        ("root = Base()\n@@", "root.factor = 2", ""),
        ("class Own(dict):\n def __call__(self): return @@\nroot = Own()", "1", "2"),
        ("def root(): return root.factor\nroot.factor = @@", "1", "2"),
        (CONFIG.format("@@", ""), "1", "2"),
        ("def root():\n @@\n except: pass", "a()\n try: b()", "try: a(); b()"),
        ("def root(): return @@", "1", "'1'"),
        ("def root(a, b): return @@", "a - b", "b - a"),
        ("def f(x, k): return k\nroot = functools.partial(f, k=@@)", "1", "2"),
        ("a, b = @@\ndef root(): return a() - b()", "lambda: 1, lambda: 2", "lambda: 2, lambda: 1"),
        ("root = functools.partial(Base(), k=@@)", "1", "2"),
        ("root = functools.partial(Base().weigh, k=@@)", "1", "2"),
        ("root = functools.partial(functools.cache(lambda k: k), k=@@)", "1", "2"),
        ("class Own(typing.NamedTuple): k: int = @@\ndef root(): return Own().k", "1", "2"),
        (PROXY, "1", "2"),
        (DISPATCH, "1", "2"),
        (INHERITED_SLOT, "1", "2"),
        (ENUM, "1", "2"),
        (READ, "{1: 0.5, 2: 0.1}", "{2: 0.1, 1: 0.5}"),
        (READ, "np.zeros((2, 3))", "np.zeros((3, 2))"),
        (READ, "np.mean", "np.median"),
        (READ, "math.floor", "math.ceil"),
        (READ, "slice(1)", "slice(2)"),
        (READ, "fractions.Fraction(1, 3)", "fractions.Fraction(2, 3)"),
        (READ, "ag.optimizers.HeavyBall(0.1)", "ag.optimizers.HeavyBall(0.2)"),
        (READ.replace("@@", "collections.UserDict(decay=@@)"), "1", "2"),
        (READ.replace("@@", "[np.cos(min(t, @@)) for t in range(999)]"), "800", "900"),
        (READ.replace("@@", "{t: min(t, @@) for t in range(999)}"), "800", "900"),
        (READ.replace("@@", "[dict(rate=rate) for rate in (1, @@, 2)]"), "1", "2"),
    ],
)
def test_edit_is_noticed(script, old, new):
    assert is_edit(script, old, new)
    assert not is_edit(script, old, old)


@pytest.mark.parametrize(
    ("script", "old", "new"),
    [
        ("@@\ndef root():\n class Inner: pass", "", "# a comment\n"),
        ("@@\nclass Own(Base): pass\nroot = Own()", "", "# a comment\n"),
        ("def root():\n class Inner: '@@'", "A docstring.", "Another one."),
        ("from os import environ\n@@\ndef root(): return environ", "", "environ['JOB'] = '1'"),
        (CONFIG.format(1, "@@"), "A plot", "Another plot"),
        ("class Own(Base):\n @@\nroot = Own()", "pass", "def plot(self): pass"),
    ],
)
def test_edit_outside_of_runs_is_ignored(script, old, new, monkeypatch):
    monkeypatch.setenv("JOB", "0")
    assert not is_edit(script, old, new)


def test_distribution_counts_without_the_state_of_its_generator():
    script = "import scipy.stats\nlaw = scipy.stats.expon(@@)\ndef root(): return law"
    script += "\nlaw.random_state = np.random.default_rng()"
    assert is_edit(script, "1", "2")
    assert not is_edit(script, "1", "1")


@pytest.mark.slow
def test_digest_is_the_same_in_every_process():
    script = f"""{HEADER}
import pandas as pd
from asgrad.experiments.comparison.running.code_digest import digest_code
tags = set("abcdefgh")
sizes, row = {{tag: [frozenset(tags)] for tag in tags}}, pd.Series({{"tags": tags, "rate": 0.1}})
def root(tag): return tag in {{"x", "y", "z"}} and (tags, sizes, row)
print(digest_code(root))
"""
    first, second = (
        subprocess.check_output(
            [sys.executable, "-c", script], env=os.environ | {"PYTHONHASHSEED": seed}
        )
        for seed in "12"
    )
    assert b"sizes['a']" in first
    assert first == second


def test_module_that_a_function_imports_counts_before_its_first_call(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "late_helper.py").write_text("RATE = 1")

    def root():
        from late_helper import RATE

        return RATE

    before = digest_code(root)
    sys.modules["late_helper"].RATE = 2
    assert list_changes(before, digest_code(root)) == ["late_helper.RATE"]
    del sys.modules["late_helper"]


def test_archive_is_not_loaded_and_a_view_is_not_copied(tmp_path):
    np.savez(tmp_path / "data.npz", values=np.zeros(10**6))
    windows = np.lib.stride_tricks.sliding_window_view(np.arange(10**4), 1000)
    with np.load(tmp_path / "data.npz") as archive:
        tracemalloc.start()
        digest = digest_code(lambda: (archive, windows))
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    assert any(name.endswith(".windows") for name in digest)
    assert peak < 10**6  # each has at least 8 MB


@pytest.mark.slow
def test_tensor_that_no_memory_could_hold_has_a_digest():
    torch = pytest.importorskip("torch")
    tokens = torch.zeros(2 * 10**6)
    windows = tokens.unfold(0, 10**6, 1)
    before = digest_code(root := lambda: windows)
    tokens[-1] = 1
    assert list_changes(before, digest_code(root))
