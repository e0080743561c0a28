"""Tests of `asgrad show`."""

from __future__ import annotations

import json
import shutil

import pytest

from cli.helpers import asgrad

pytestmark = pytest.mark.slow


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


def test_setup(comparison):
    assert "default: setting=practical" in asgrad("show", str(comparison), "--setup").stdout
    printed = json.loads(asgrad("show", str(comparison), "--setup", "--json").stdout)
    assert "ace" in {component["method"] for component in printed["setup"]["components"]}
    refused = asgrad("show", str(next((comparison / "traces").iterdir())), "--setup")
    assert refused.returncode == 2
    assert "--setup needs a comparison or a sweep" in refused.stderr


def test_verbose_output_invents_no_configuration(comparison):
    printed = asgrad("show", str(comparison), "--verbose")
    assert "configuration:" in printed.stderr
    assert "ringmaster" not in printed.stderr
