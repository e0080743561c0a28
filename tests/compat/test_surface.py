"""The public names, signatures, options, config keys and columns of a release still exist."""

import contextlib
import json
import tomllib
from functools import partial

import pytest

from compat import breaks
from compat.declarations import read_commands, read_config, read_registry
from compat.introspection import get_parameters, resolve
from compat.sample_runs import make_sample_runs
from compat.versions import RELEASES, release_dir

pytestmark = [
    pytest.mark.compat,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
    pytest.mark.parametrize("release", RELEASES),
]


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    with contextlib.chdir(tmp_path_factory.mktemp("sample-runs")):
        return make_sample_runs()


def read_surface(release):
    return json.loads((release_dir(release) / "surface.json").read_text("utf-8"))


def read_exemptions(release):
    return tomllib.loads((release_dir(release) / "exemptions.toml").read_text("utf-8"))


def check_section(release, section, compare, run_errors=()):
    """Fail with a list of all breaks that are not exempted, and of all unused exemptions."""
    entries = read_surface(release)[section]
    assert entries
    lines = breaks.find_breaks(entries, compare)
    exempted = [line for e in read_exemptions(release).get(section, ()) for line in e["breaks"]]
    problems = [line for line in lines if line not in exempted]
    problems += [f"unused exemption: {line}" for line in exempted if line not in lines]
    if problems:
        heading = f"{len(problems)} problems in section {section!r} of release {release}:"
        causes = [f"sample run failed: {error}" for error in run_errors]
        pytest.fail("\n".join([heading, *problems, *causes]), pytrace=False)


def compare_name(path, recorded):
    """Return the breaks of a name. A function may accept its old signature as a second form."""
    found = list(breaks.compare_name(path, recorded))
    if found and recorded["kind"] in ("function", "method"):
        with contextlib.suppress(AttributeError):
            old = resolve(path).__deprecated_signature__
            return list(breaks.compare_parameters(recorded["parameters"], get_parameters(old)))
    return found


def test_names(release):
    check_section(release, "names", compare_name)


def test_registry(release):
    check_section(release, "registry", partial(breaks.compare_entry, entries=read_registry()))


def test_commands(release):
    check_section(release, "commands", partial(breaks.compare_entry, entries=read_commands()))


def test_config(release):
    check_section(release, "config", partial(breaks.compare_config_key, entries=read_config()))


def test_tables(release, runs):
    compare = partial(breaks.compare_entry, entries=runs.tables)
    check_section(release, "tables", compare, runs.errors)


def test_objects(release, runs):
    check_section(
        release, "objects", lambda key, _: breaks.compare_attribute(key, runs.objects), runs.errors
    )


def test_strings(release, runs):
    compare = partial(breaks.compare_entry, entries=runs.strings)
    check_section(release, "strings", compare, runs.errors)


def test_exemptions_have_reasons(release):
    for section, exemptions in read_exemptions(release).items():
        assert section in {*read_surface(release), "programs"} - {"release"}
        for exemption in exemptions:
            assert exemption.get("reason", "").strip(), f"no reason for {exemption['breaks']}"
