"""Tests of `asgrad show`."""

from __future__ import annotations

import shutil

from cli.helpers import asgrad


def test_lists_compared_methods(comparison):
    printed = asgrad("show", str(comparison))
    assert printed.returncode == 0
    for method in ("sync", "pure+mishchenko", "ace"):
        assert method in printed.stdout


def test_ignores_neighboring_folders(comparison, tmp_path):
    (tmp_path / "mine-unfinished").mkdir()
    shutil.copytree(comparison, tmp_path / "mine")
    shutil.copytree(comparison, tmp_path / "other-unfinished")
    for name in ("mine", "other-unfinished"):
        assert asgrad("show", str(tmp_path / name)).returncode == 0
