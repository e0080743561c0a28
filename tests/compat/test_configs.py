"""A new run from a stored config.toml follows today's rules, as if its settings were typed."""

import re

import pytest

from compat.command_line import command, run
from compat.samples import for_each
from compat.stored_files import assert_same, assert_same_results, read_model, read_toml

pytestmark = [pytest.mark.compat, pytest.mark.usefixtures("no_figures")]

RULE_KEYS = "protocol", "fused", "evaluation_jitter", "momentum_forms", "window", "best"
"""The keys by which a migration could keep the rules of an earlier release."""


def start(line, folder):
    """Start a run in `folder`, and return its warnings."""
    _, messages = run(f"{line} --out {folder}")
    return re.findall(r"(?im)^.*warning.*$", messages.replace(folder, "FOLDER"))


def read_settings(folder):
    """Return the settings that a run stored, without those that name its folder."""
    config = read_toml(f"{folder}/config.toml")
    return {key: config[key] for key in config.keys() - {"out", "written_in"}}


@for_each("comparison", "sweep", "training", having="command")
@pytest.mark.usefixtures("changes_no_file")
def test_stored_config_equals_the_typed_command(name, entry):
    verb = entry["command"].split()[0]
    warnings = start(f"{verb} {name}/config.toml", "from-file")
    assert warnings == start(entry["command"], "from-options")
    assert read_settings("from-file") == read_settings("from-options")
    if verb == "train":
        assert_same(read_model("from-file"), read_model("from-options"), "the model")
    else:
        assert_same_results("from-file", "from-options")


@for_each("config")
def test_written_config_runs_with_its_settings(name, entry):
    command(f"{entry['command']} {name} --out again")
    expected, actual = read_toml(name), read_toml("again/config.toml")
    # The recipe in "method" absorbs the key "optimizer", and "engine" is now called "on".
    for key in expected.keys() - {"method", "optimizer", "engine"}:
        assert actual[key] == expected[key], key
