"""Fixtures for the tests that `samples.for_each` parametrizes."""

import shutil
from pathlib import Path

import pytest

from compat.samples import get_folder
from compat.stored_files import unchanged


@pytest.fixture
def name(sample):
    """The path of the sample's copy."""
    return sample.name


@pytest.fixture
def entry(sample):
    """The sample's entry in its manifest."""
    return sample.entry


@pytest.fixture
def fresh_copy(sample, tmp_path, monkeypatch):
    """Work in a new folder with a copy of the sample, and of the data that is stored beside it."""
    top = Path(sample.name).parts[0]
    shutil.copytree(get_folder(sample.release) / top, tmp_path / top)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def changes_no_file(name, fresh_copy):
    """Fail if the test adds, removes or changes a file of the sample."""
    with unchanged(name):
        yield
