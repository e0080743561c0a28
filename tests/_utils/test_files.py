"""Tests of reading single files."""

from asgrad._utils import files


def test_missing_file_is_reported_as_missing(tmp_path, error_line):
    path = tmp_path / "model"
    for read in (files.read_arrays, files.read_table):
        assert error_line(lambda read=read: read(path)) == f"{path} is missing."
