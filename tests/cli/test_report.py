"""Tests of `asgrad report`."""

from __future__ import annotations

import pytest

from cli.helpers import asgrad, get_error


@pytest.mark.slow
def test_open_needs_browser(comparison, tmp_path, monkeypatch):
    pytest.importorskip("plotly")
    page, opened = tmp_path / "a page.html", []
    monkeypatch.setattr("webbrowser.open", lambda address: not opened.append(address))
    assert asgrad("report", str(comparison), "--out", str(page), "--open").returncode == 0
    assert opened == [page.as_uri()]
    monkeypatch.setattr("webbrowser.open", lambda address: False)
    assert "no browser" in get_error("report", str(comparison), "--out", str(page), "--open")
    assert page.exists()
