"""Tests of the masking of control characters in terminal output."""

from __future__ import annotations

import io
from contextlib import redirect_stdout

from asgrad._base.console import make_console
from asgrad._base.control_characters import MaskedStream, mask_controls


def test_only_control_characters_are_masked():
    assert mask_controls("a\x1b[8m\x07\r\x08\x7f\x9b\u202eb") == "a?[8m??????b"
    assert mask_controls("‖∇f‖\tdonnées 数据\n") == "‖∇f‖\tdonnées 数据\n"


def test_other_packages_may_draw_progress_bars():
    output, bar = io.StringIO(), "\x1b[?25l\r\x1b[2K\x1b[1A\x1b[38;5;197m50%\x1b[0m\x1b[?25h"
    print(bar, "\x1b]0;title\x07\x1b[2J", file=MaskedStream(output))
    assert output.getvalue() == f"{bar} ?]0;title??[2J\n"


def test_console_masks_text_but_keeps_styles(monkeypatch):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    with redirect_stdout(MaskedStream(output := io.StringIO())):
        make_console().print("a\x1b[8mb", style="bold", markup=False, highlight=False)
    assert output.getvalue() == "\x1b[1ma?[8mb\x1b[0m\n"
