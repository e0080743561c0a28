"""Tests that stored configurations keep the rules by which their release read tables."""

from __future__ import annotations

import warnings

import numpy as np
import pandas as pd
import pytest

from asgrad._runs.config import TrainConfig
from asgrad._runs.stored_config import to_stored
from asgrad._runs.toml import to_toml
from asgrad._utils.specs import without_folders
from asgrad.experiments.comparison.config import CompareConfig
from asgrad.experiments.sweeps.config import SweepConfig
from asgrad.problems import Logistic, load
from asgrad.problems.fingerprint import difference, fingerprint
from asgrad.times import parse_times

ROWS = np.arange(30)
OLD_FEATURES = ("k", "x", "shop", "region=(missing)", "region=AS", "region=EU", "(intercept)")


@pytest.fixture
def folder(tmp_path):
    """A folder with a table in which each column but x is read differently than by 414abba2."""
    columns = {
        "k": ROWS,
        "x": np.sin(ROWS),
        "paid_to_date": 20_000.5 + ROWS * 7 % 11,
        "shop": 2**60 + ROWS % 2 * 4096,
        "region": np.resize(["EU", "NA", "AS"], 30),
        "y": ROWS % 5 % 2,
    }
    pd.DataFrame(columns).to_csv(tmp_path / "t.csv", index=False)
    return tmp_path


@pytest.mark.filterwarnings("ignore:data.*dropped row counters")
def test_stored_run_keeps_its_features(folder):
    (path := folder / "config.toml").write_text('data = "t.csv"\nlabel = "y"\nbatch = 0\n')
    current = TrainConfig.read(path, {}).build_problem().preprocessing.feature_names
    assert current[:2] == ("x", "paid_to_date")
    path.write_text(path.read_text() + "format_version = 2\n")
    config = TrainConfig.read(path, {})
    assert config.build_problem().preprocessing.feature_names == OLD_FEATURES
    overridden = TrainConfig.read(path, {"legacy_table": False})
    assert overridden.build_problem().preprocessing.feature_names == current
    path.write_text(to_toml(to_stored(config.model_dump(), folder)))  # as resuming rewrites it
    assert TrainConfig.read(path, {}).build_problem().preprocessing.feature_names == OLD_FEATURES


def test_stored_sweep_keeps_its_features(folder):
    (path := folder / "config.toml").write_text(
        'data = "t.csv"\nbatch = 0\nsplit = "iid"\nvary = {"label" = ["y"]}\nformat_version = 2\n'
    )
    ((config, _),) = SweepConfig.read(path, {}, {}).point_configs().values()
    assert config.build_problems().preprocessing.feature_names == OLD_FEATURES


@pytest.mark.filterwarnings("ignore:data.*dropped row counters")
def test_old_fingerprint_names_the_way_to_resume(folder):
    old = fingerprint(Logistic(load(folder / "t.csv", label="y", legacy=True)))
    new = fingerprint(Logistic(folder / "t.csv", label="y"))
    assert "legacy=True" in difference(old, new)
    assert "legacy" not in difference(
        new, fingerprint(Logistic(folder / "t.csv", label="y", drop="x"))
    )


@pytest.mark.parametrize(
    ("version", "expected"),
    [({}, [[3000], [1000], [2000]]), ({"format_version": 2}, [[1], [2]])],
    ids=["5490280c", "414abba2"],
)
@pytest.mark.filterwarnings("ignore:.*as totals")
def test_stored_run_keeps_its_worker_times(tmp_path, version, expected):
    (tmp_path / "t.csv").write_text("worker,duration_ms\na,1000\nb,2000\nTotal,3000\n")
    label = f"from-table:path={tmp_path / 't.csv'},seconds=duration_ms+links:latency=0.5"
    stored = CompareConfig(times=label, workers=len(expected)).model_dump()
    (path := tmp_path / "config.toml").write_text(to_toml(stored | version))
    config = CompareConfig.read(path, {})
    assert [t.tolist() for t in parse_times("test", config.times).times.measured()] == expected
    assert without_folders(config.times) == without_folders(label)  # so that it resumes
    path.write_text(to_toml(to_stored(config.model_dump(), tmp_path)))
    assert CompareConfig.read(path, {}).times == config.times


@pytest.mark.filterwarnings("ignore:.*as totals")
@pytest.mark.filterwarnings("ignore:data.*kept 'height'")
def test_run_of_version_0_2_keeps_its_rules(tmp_path):
    columns = {"x": np.sin(ROWS), "height": 150 + ROWS, "y": ROWS % 5 % 2}
    pd.DataFrame(columns).to_csv(tmp_path / "t.csv", index=False)
    (tmp_path / "w.csv").write_text("worker,seconds\na,1\nb,2\nMax,2\nTotal,9\n")
    times = f'"from-table:path={(tmp_path / "w.csv").as_posix()}"'
    common = 'data = "t.csv"\nlabel = "y"\nbatch = 0\nsplit = "iid"\nformat_version = 3\n'
    (path := tmp_path / "config.toml").write_text(f"{common}times = {times}\n")
    stored = CompareConfig.read(path, {})
    path.write_text(to_toml(to_stored(stored.model_dump(), tmp_path)))  # as resuming rewrites it
    rewritten = CompareConfig.read(path, {})
    current = CompareConfig.read(path, {"legacy_table": False}).build_problems()
    assert "height" in current.preprocessing.columns
    path.write_text(f'{common}vary = {{"times" = [{times}]}}\n')
    ((point, _),) = SweepConfig.read(path, {}, {}).point_configs().values()
    for config in (stored, rewritten, point):
        assert config.build_problems().preprocessing.columns == ("x",)
        assert parse_times("test", config.times).names == ("Max", "a", "b")


@pytest.mark.parametrize(
    ("version", "axis", "remedy"),
    [
        (2, 'methods = ["sync", "fadas:rule=authors"]', "decay=0.999"),
        (2, 'methods = {a = ["sync", "fadas:rule=authors"]}', "decay=0.999"),
        (2, 'methods = ["sync", "fadas"]', ""),
        (3, 'methods = ["sync", "fadas:rule=authors"]', ""),
        (4, 'protocol = ["grid", "staged"]', "staged-0.3"),
        (4, 'protocol = ["grid", "held-out"]', ""),
        (5, 'protocol = ["grid", "staged"]', ""),
    ],
)
def test_varied_value_with_a_new_meaning_warns(tmp_path, version, axis, remedy):
    path = tmp_path / "config.toml"
    path.write_text(f"format_version = {version}\nvary.{axis}\n")
    with warnings.catch_warnings(record=True, action="always") as caught:
        SweepConfig.read(path, {}, {})
    assert [remedy in str(warning.message) for warning in caught] == ([True] if remedy else [])
