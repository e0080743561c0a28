"""Tests of progress lines in notebooks and redirected output."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

import asgrad as ag
from asgrad._base import progress
from asgrad.report import progress_callbacks


@pytest.fixture
def cell(monkeypatch):
    """The texts displayed by a fake notebook without ipywidgets."""
    texts = []

    class Handle:
        def update(self, data, raw):
            texts.append(data["text/plain"])

    display = SimpleNamespace(display=lambda data, raw, display_id: Handle())
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(display=display))
    monkeypatch.setitem(sys.modules, "IPython.display", display)
    monkeypatch.setitem(sys.modules, "ipywidgets", None)
    monkeypatch.setattr("rich.console._is_jupyter", lambda: True)
    return texts


def test_notebook_line_updates_and_is_cleared(monkeypatch, cell, capsys):
    now = [0.0]
    monkeypatch.setattr(progress.time, "monotonic", lambda: now[0])
    with progress.progress_bar("counting") as advance:
        for quarter in range(1, 5):
            now[0] = quarter / 4
            advance(0.25)
    assert cell == ["counting: 50% after 0 s", "counting: 100% after 1 s", ""]
    with progress_callbacks("pure") as callbacks:
        callbacks["on_step"](0, 1.0)
    assert cell[3].startswith("pure: step 1, ")
    assert capsys.readouterr() == ("", "")


def test_line_interval_doubles(monkeypatch, capsys):
    now = [0.0]
    monkeypatch.setattr(progress.time, "monotonic", lambda: now[0])
    with progress.progress_bar("counting") as advance:
        for second in range(1, 51):
            now[0] = float(second)
            advance(0.02)
    expected = ["counting: 20% after 10 s", "counting: 40% after 20 s", "counting: 80% after 40 s"]
    assert capsys.readouterr().err.splitlines() == expected


def test_short_task_prints_nothing(capsys):
    with progress.progress_bar("counting") as advance:
        advance(1.0)
    assert capsys.readouterr() == ("", "")


def test_line_that_cannot_be_written_is_dropped(monkeypatch):
    attempts = []

    def write(text):
        attempts.append(text)
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(progress, "_FIRST_DELAY", 0.0)
    monkeypatch.setattr(sys, "stderr", SimpleNamespace(write=write))
    with progress.progress_bar("counting") as advance:
        advance(0.5)
    assert attempts[0].startswith("counting: 50%")


@pytest.mark.slow
def test_sweep_with_a_cache_returns_its_result_despite_a_full_log(monkeypatch, tmp_path):
    def write(text):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(sys, "stderr", SimpleNamespace(write=write))
    result = ag.sweep(
        ag.problems.Quadratic([1.0], n_workers=2), "linear", ["pure"], vary={"steps": [5, 10]},
        stepsizes=[0.1], seeds=1, cache=tmp_path, progress=True,
    )  # fmt: skip
    assert result.complete
