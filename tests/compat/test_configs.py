"""A new run from a stored config.toml follows today's rules, as if its settings were typed."""

import re

import pytest

from compat.command_line import command, run
from compat.samples import for_each
from compat.stored_files import assert_same, assert_same_results, read_model, read_toml

pytestmark = [
    pytest.mark.slow,
    pytest.mark.compat,
    pytest.mark.usefixtures("no_figures"),
    pytest.mark.filterwarnings("always::asgrad.errors.AsgradWarning"),
]

VERBS = {"comparison": "compare", "sweep": "sweep", "training": "train"}
VERBS |= {f"unfinished {kind}": verb for kind, verb in VERBS.items()}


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


@for_each(*VERBS, where=lambda sample: (sample.original / "config.toml").exists())
@pytest.mark.usefixtures("changes_no_file")
def test_stored_config_selects_no_old_rule(name, entry):
    verb, stored = VERBS[entry["kind"]], read_toml(f"{name}/config.toml")
    shorter = "--steps 2" if verb == "train" else "" if "precise" in stored else "--seeds 1"
    warnings = start(f"{verb} {name}/config.toml {shorter}", "new")
    assert not [text for text in warnings if re.search("release|corrected|protocol", text)]
    new = read_settings("new")
    if verb != "train":
        assert new["protocol"] == ("grid" if stored.get("protocol") == "grid" else "raced-3")
    assert new.get("fused", True) == stored.get("fused", True)
    assert new.get("split") != "dirichlet-v1"
    assert new.get("evaluation_jitter") == stored.get("evaluation_jitter")
    assert new.get("momentum_forms") != "server"
    labels = str(new.get("methods") or new["method"])
    assert not re.search("wait=false|sampling=queue|distinct=false|normalize=all|0.999", labels)


@for_each("config")
def test_written_config_runs_with_its_settings(name, entry):
    command(f"{entry['command']} {name} --out again")
    expected, actual = read_toml(name), read_toml("again/config.toml")
    # The recipe in "method" absorbs the key "optimizer", and "engine" is now called "on".
    for key in expected.keys() - {"method", "optimizer", "engine"}:
        assert actual[key] == expected[key], key
