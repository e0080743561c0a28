"""A stored config.toml starts a new run as if typed, and continues its own run as that ran."""

from __future__ import annotations

import warnings

import numpy as np
import pandas as pd
import pytest

from asgrad._base.files import write_json
from asgrad._runs.config import TrainConfig
from asgrad._runs.stored_config import to_stored
from asgrad._runs.toml import to_toml
from asgrad.experiments.comparison.config import CompareConfig

pytestmark = pytest.mark.usefixtures("no_warnings")

V1 = {
    "data": "digits", "problem": "auto", "split": "dirichlet", "alpha": 0.5, "batch": 32,
    "regularizer": "l2", "strength": 0.001, "dim": 7, "noise": 0.01, "device": "cpu", "workers": 3,
    "out": "run",
}  # fmt: skip
"""The keys that release 0.1a always stored. It ignored `dim`."""
OUTAGES = {"on": "virtual", "times": "fixed+outages:1,1"}


@pytest.fixture
def write(tmp_path):
    def write(values):
        (path := tmp_path / "config.toml").write_text(to_toml(values))
        return path

    return write


def test_version_1_keys_are_renamed(write):
    path = write({"engine": "ray", "optimizer": "heavy-ball", "method": "pure+koloskova"})
    config = TrainConfig.read(path, {})
    assert (config.on, config.method) == ("ray", "pure+koloskova+heavy-ball")


def test_version_1_comparison_is_read_as_typed(write):
    typed = {"methods": ["ace"], "evaluations": 8, "split": "dirichlet", "workers": 3, "out": "run"}
    stored = CompareConfig.read(write(V1 | typed), {})
    assert stored.model_dump() == CompareConfig.read(write(typed), {}).model_dump()


def test_only_the_run_of_version_1_keeps_its_split_and_its_ace(write):
    path = write(V1 | {"method": "ace+koloskova", "optimizer": "sgd", "engine": "threads"})
    new, used = TrainConfig.read(path, {}), TrainConfig.read_as_used(path, {})
    assert (new.split, new.method) == ("dirichlet", "ace+koloskova")
    assert (used.split, used.method) == ("dirichlet-v1", "ace:wait=false+koloskova")


@pytest.mark.parametrize(
    ("last_version", "typed", "used"),
    [
        (2, {"method": "fadas:rule=authors"}, {"method": "fadas:rule=authors,decay=0.999"}),
        (
            4,
            {"method": "fedbuff:concurrency=2"},
            {"method": "fedbuff:concurrency=2,sampling=queue"},
        ),
        (5, {"method": "minibatch", **OUTAGES}, {"method": "minibatch:distinct=false"}),
        (
            5,
            {"method": "fedavg:weighted=true,concurrency=2"},
            {"method": "fedavg:weighted=true,concurrency=2+sample-weights:normalize=all"},
        ),
        (6, {"problem": "perceptron"}, {"fused": False}),
    ],
)
def test_old_rule_is_a_setting_of_the_stored_run_only(write, last_version, typed, used):
    typed = {"method": "pure", "problem": "auto"} | typed
    expected = TrainConfig.read(write(typed), {}).model_dump()
    path = write(typed | {"format_version": last_version + 1})
    assert TrainConfig.read_as_used(path, {}).model_dump() == expected
    path = write(typed | {"format_version": last_version})
    assert TrainConfig.read(path, {}).model_dump() == expected
    config = TrainConfig.read_as_used(path, {})
    assert config.model_dump() == expected | used
    path = write(to_stored(config.model_dump(), path.parent))  # as resuming rewrites it
    rewritten = TrainConfig.read_as_used(path, {})
    assert {key: getattr(rewritten, key) for key in used} == used


@pytest.mark.parametrize(("rules", "suffix"), [("0.3", ",sampling=queue"), ("0.4", "")])
def test_run_that_a_later_release_resumed_keeps_its_rules(write, rules, suffix):
    method = "fedbuff:concurrency=2"
    path = write({"method": method, "problem": "auto", "recipe_rules": rules, "format_version": 15})
    assert TrainConfig.read(path, {}).method == method
    assert TrainConfig.read_as_used(path, {}).method == method + suffix


@pytest.mark.parametrize(
    "removed",
    [
        {"legacy_table": True},
        {"table_rules": "0.2"},
        {"old_sampling": True},
        {"recipe_rules": "0.3"},
    ],
)
def test_removed_key_is_dropped_from_a_stored_file_only(write, removed, error_line):
    stored = CompareConfig.read(write(removed | {"format_version": 15}), {})
    assert stored.model_dump() == CompareConfig.read(None, {}).model_dump()
    assert repr(*removed) in error_line(lambda: CompareConfig.read(write(removed), {}))


def test_removed_protocol_is_dropped_from_a_stored_file_only(write):
    from asgrad._runs.config import upgrade_config

    path = write({})
    assert upgrade_config(path, {"protocol": "staged", "format_version": 10}) == {}
    assert upgrade_config(path, {"protocol": "grid", "format_version": 10}) == {"protocol": "grid"}
    assert upgrade_config(path, {"protocol": "staged"}) == {"protocol": "staged"}


def test_table_of_times_loses_its_old_reader(write, tmp_path):
    (tmp_path / "w.csv").write_text("worker,seconds\na,1\nb,2\n")
    typed = CompareConfig.read(write({"times": "from-table:path=w.csv+links:latency=1"}), {})
    stored = {"times": "from-table:path=w.csv,legacy=0.2+links:latency=1", "format_version": 15}
    assert CompareConfig.read(write(stored), {}).times == typed.times


@pytest.mark.parametrize("readings", ["", ', "readings": {"0badc0de": {"legacy": true}}'])
def test_run_of_an_old_reader_gets_its_columns(write, tmp_path, readings):
    rows = np.arange(30)
    columns = {"k": rows, "x": np.sin(rows), "z": np.cos(rows), "y": rows % 5 % 2}
    pd.DataFrame(columns | {"c": np.resize(["a", "b"], 30)}).to_csv(tmp_path / "t.csv", index=False)
    features = '["k", "x", "c=a", "c=b", "(intercept)"]'
    record = f'{{"features": {features}, "median": [0, 0]{readings}}}'
    write_json(tmp_path / "run.json", {"problem": {"preprocessing": record}})
    settings = {"data": "t.csv", "label": "y", "drop": ["z"], "batch": 0, "workers": 2}
    path = write(settings | {"method": "pure", "problem": "auto", "format_version": 2})
    used = TrainConfig.read_as_used(path, {}).build_problem()
    assert used.preprocessing.columns == ("k", "x", "c")
    with warnings.catch_warnings(action="ignore"):  # of the dropped row counter
        assert TrainConfig.read(path, {}).build_problem().preprocessing.columns == ("x", "c")
