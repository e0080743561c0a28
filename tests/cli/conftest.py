"""Fixtures of the command-line tests."""

from pathlib import Path

import pytest

from cli.helpers import SMALL, asgrad


@pytest.fixture(scope="session")
def comparison(tmp_path_factory) -> Path:
    """Folder of a small comparison written by `asgrad compare`."""
    folder = tmp_path_factory.mktemp("cli") / "run"
    result = asgrad("compare", *SMALL, "--methods", "sync,pure+mishchenko,ace", "--out", folder)
    assert result.returncode == 0, result.stderr
    assert result.stderr == ""  # no progress without a terminal
    assert "pure+mishchenko" in result.stdout
    return folder
