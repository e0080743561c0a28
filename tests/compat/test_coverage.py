"""Every format version that a release wrote has a sample, and every sample is listed."""

from collections import defaultdict
from pathlib import Path

import pytest

from asgrad.trace import format_versions
from compat.samples import RELEASES, SAMPLES
from compat.stored_files import read_json, read_toml

pytestmark = [pytest.mark.slow, pytest.mark.compat]

FORMATS = {
    name: value
    for name, value in vars(format_versions).items()
    if isinstance(value, format_versions.Format)
}
RUN_FORMATS = {
    "asgrad comparison": "COMPARISON_FORMAT",
    "asgrad sweep": "SWEEP_FORMAT",
    "asgrad training": "TRAINING_FORMAT",
}
KINDS = {
    *("trace", "profile", "config", "elastic", "flower", "served"),
    *("training", "unfinished training", "unrecorded training", "python training"),
    *("checkpoints", "checkpoints with lost jobs", "virtual checkpoints"),
    *("comparison", "unfinished comparison", "sweep", "unfinished sweep", "cache"),
    *("paper", "measured paper", "suite"),
}
"""The kinds that the tests of this folder select."""


def read_versions(sample):
    """Yield the format and the version of each file of a sample, without asgrad."""
    for path in sample.original.rglob("*"):
        if path.name == "header.json":
            yield "TRACE_FORMAT", read_json(path)["schema_version"]
        elif path.name == "checkpoint.json":
            yield "CHECKPOINT_FORMAT", read_json(path)["version"]
        elif path.name == "config.toml":  # 0.1a and 0.1b wrote no version
            unversioned = 1 if RELEASES[sample.release] == "0.1a" else 2
            yield "CONFIG_FORMAT", read_toml(path).get("format_version", unversioned)
        elif path.name == "run.json":
            run = read_json(path)
            is_elastic = sample.entry["kind"] == "elastic"
            name = "ELASTIC_FORMAT" if is_elastic else RUN_FORMATS.get(run.get("kind"))
            yield name, run.get("schema_version", 1)


@pytest.fixture(scope="module")
def stored_versions():
    versions = defaultdict(set)
    for sample in SAMPLES:
        for name, version in read_versions(sample):
            versions[name].add(version)
    return versions


@pytest.mark.parametrize("name", FORMATS)
def test_every_released_version_has_a_sample(name, stored_versions):
    """A version needs a sample as soon as a later one replaces it."""
    current, older = FORMATS[name].version, FORMATS[name].migrations.keys()
    assert stored_versions[name]
    assert stored_versions[name] - {current} == older


def test_every_kind_has_samples_and_tests():
    assert {sample.entry["kind"] for sample in SAMPLES} == KINDS


def test_every_release_folder_is_listed():
    folders = Path(__file__).with_name("releases").glob("*/stored")
    assert {folder.parent.name for folder in folders} == RELEASES.keys()
