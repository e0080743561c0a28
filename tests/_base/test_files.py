"""Tests of reading single files."""

import os
import sys

import numpy as np
import pytest

from asgrad._base import files


def test_missing_file_is_reported_as_missing(tmp_path, error_line):
    path = tmp_path / "model"
    for read in (files.read_arrays, files.read_table):
        assert error_line(lambda read=read: read(path)) == f"{path} is missing."


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no permission bits")
@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o644), (0o007, 0o660), (0o077, 0o600)])
def test_arrays_follow_the_umask(tmp_path, umask, mode):
    before = os.umask(umask)
    try:
        files.write_arrays(tmp_path / "model", {"x": np.ones(2)})
    finally:
        os.umask(before)
    assert (tmp_path / "model").stat().st_mode & 0o777 == mode


def test_arrays_carry_metadata(tmp_path):
    from safetensors import safe_open

    files.write_arrays(tmp_path / "model", {"x": np.ones(2)}, {"format": "pt"})
    with safe_open(tmp_path / "model", "numpy") as file:
        assert file.metadata() == {"format": "pt"}


def test_failed_write_of_arrays_leaves_no_file(tmp_path, error_line):
    arrays = {"x": np.array(["text"])}
    assert "cannot write" in error_line(lambda: files.write_arrays(tmp_path / "model", arrays))
    assert not list(tmp_path.iterdir())
