"""Progress where nobody watches: a line now and then."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from asgrad._utils import progress
from asgrad.report import progress_callbacks


@pytest.fixture
def cell(monkeypatch):
    """What a notebook shows below a cell, one text after the other; it has no ipywidgets."""
    shown = []

    class Handle:
        def update(self, data, raw):
            shown.append(data["text/plain"])

    display = SimpleNamespace(display=lambda data, raw, display_id: Handle())
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(display=display))
    monkeypatch.setitem(sys.modules, "IPython.display", display)
    monkeypatch.setitem(sys.modules, "ipywidgets", None)
    monkeypatch.setattr("rich.console._is_jupyter", lambda: True)
    return shown


def test_a_notebook_shows_a_line_that_changes(monkeypatch, cell, capsys):
    """Every half second; none is left in the end."""
    now = [0.0]
    monkeypatch.setattr(progress.time, "monotonic", lambda: now[0])
    with progress.progress_bar("counting") as tell:
        for quarter in range(1, 5):
            now[0] = quarter / 4
            tell(0.25)
    assert cell == ["counting: 50% after 0 s", "counting: 100% after 1 s", ""]
    with progress_callbacks("pure") as callbacks:
        callbacks["on_step"](0, 1.0)
    assert cell[3].startswith("pure: step 1, ")
    assert capsys.readouterr() == ("", "")


def test_lines_come_ever_more_rarely(monkeypatch, capsys):
    """After 10 s, then each time that as long has passed again: at 20 s, 40 s."""
    now = [0.0]
    monkeypatch.setattr(progress.time, "monotonic", lambda: now[0])
    with progress.progress_bar("counting") as tell:
        for second in range(1, 51):
            now[0] = float(second)
            tell(0.02)
    said = ["counting: 20% after 10 s", "counting: 40% after 20 s", "counting: 80% after 40 s"]
    assert capsys.readouterr().err.splitlines() == said


def test_short_work_says_nothing(capsys):
    with progress.progress_bar("counting") as tell:
        tell(1.0)
    assert capsys.readouterr() == ("", "")
