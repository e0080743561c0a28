"""Error handling of the benchmark runner."""

from __future__ import annotations

import importlib
import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.slow

ROW = {"job": "a", "asgrad": "1 s", "plain": "2 s", "ratio": 2.0, "goal": None}


@pytest.mark.parametrize(
    ("error", "code", "message"),
    [
        (KeyboardInterrupt(), 130, "interrupted"),
        (
            RuntimeError("no more\nmemory"),
            1,
            "broken: failed: RuntimeError: no more",
        ),
        (None, 0, "without: skipped because nowhere is missing; run pip install nowhere."),
    ],
)
def test_results_survive_failed_or_skipped_suite(
    error, code, message, tmp_path, monkeypatch, capsys
):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    bench = importlib.import_module("bench.__main__")
    out = tmp_path / "new" / "bench.json"

    def run_broken(path):
        assert json.loads(out.read_text())["rows"] == [ROW]  # saved before this suite started
        yield ROW
        if error:
            raise error

    suites = {
        "good": SimpleNamespace(run=lambda path: [ROW]),
        "without": None,
        "broken": SimpleNamespace(run=run_broken),
        "last": SimpleNamespace(run=lambda path: [ROW]),
    }
    monkeypatch.setattr(bench, "SUITES", suites)
    monkeypatch.setattr(bench, "REQUIRED_PACKAGES", {"without": "nowhere"})
    monkeypatch.setattr(sys, "argv", ["bench", "--out", str(out)])
    assert bench.main() == code
    lines = capsys.readouterr().out.splitlines()
    assert message in lines
    assert lines[0] == f"Processor: {json.loads(out.read_text())['machine']}"
    assert re.fullmatch(r"Processor: \S.+ \(.+\), \d+ CPUs", lines[0])
    measured = json.loads(out.read_text())["rows"]
    assert measured == [ROW] * (2 if code == 130 else 3)
