"""Find the stored samples by their manifests, and parametrize tests over them."""

import json
from pathlib import Path
from typing import NamedTuple

import pytest

RELEASES = {
    "cab5d88": "0.1a",
    "5490280c": "0.1b",
    "414abba2": "0.1c",
    "e1b63387": "0.2.0",
    "5cd1b291": "0.3.0",
    "9fcfaaba": "0.4.0",
    "dbe0890c": "0.5.0",
    "d800c7e5": "0.6.0",
    "f29befa9": "0.7.0",
    "83b9f37d": "0.8.0",
    "d276f197": "0.9.0",
    "fd74b255": "0.10.0",
    "ccd09c5c": "0.11.0",
    "e6904bb1": "0.12.0",
    "9b0e4a09": "0.13.0",
    "356a98ef": "0.14.0",
    "ad73b419": "0.15.0",
    "a0d78a18": "0.16.0",
    "dc1952b2": "0.17.0",
    "dd9dcb6d": "0.18.0",
    "8ad59509": "0.19.0",
}
"""The commit and the name of each release that has samples, oldest first."""


def get_folder(release):
    """Return the folder with the samples of the release with this commit."""
    return Path(__file__).resolve().parent / "releases" / release / "stored"


class Sample(NamedTuple):
    """A stored run or file. `name` is its path in the release's folder, and also in a test."""

    release: str
    name: str
    entry: dict

    @property
    def original(self):
        return get_folder(self.release) / self.name


SAMPLES = [
    Sample(release, name, entry)
    for release in RELEASES
    for name, entry in json.loads((get_folder(release) / "manifest.json").read_bytes()).items()
]


def for_each(*kinds, having=None, where=lambda sample: True):
    """Run a test on a copy of each sample of these kinds whose entry has the field `having`."""
    chosen = [
        sample
        for sample in SAMPLES
        if sample.entry["kind"] in kinds and having in (None, *sample.entry) and where(sample)
    ]
    assert chosen, f"no sample of the kinds {kinds} fits"
    ids = [f"{RELEASES[sample.release]}-{sample.name}" for sample in chosen]
    parametrize = pytest.mark.parametrize("sample", chosen, ids=ids)
    return lambda test: parametrize(pytest.mark.usefixtures("fresh_copy")(test))
