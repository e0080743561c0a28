"""Tests of the hints and labels that a new user meets with a table."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

import asgrad as ag
from asgrad.cli.parsing import parse_floats_or_auto
from asgrad.experiments.comparison.config import CompareConfig


@pytest.mark.parametrize(("name", "content"), [("x.csv", b"a,b\n1,2\n"), ("x.xlsx", b"PK\xff")])
def test_data_in_place_of_a_configuration(tmp_path, error_line, name, content):
    (path := tmp_path / name).write_bytes(content)
    assert f"--data {path} --label COLUMN" in error_line(lambda: CompareConfig.read(path, {}))
    path = path.rename(f"{path}.toml")
    assert "--data" not in error_line(lambda: CompareConfig.read(path, {}))


def test_column_in_place_of_a_target(error_line):
    assert "--label" in error_line(lambda: parse_floats_or_auto("target", "failed"))
    assert "--label" not in error_line(lambda: parse_floats_or_auto("target", "0.1;0.2"))


@pytest.mark.slow
def test_installation_hints_name_declared_requirements():
    root = Path(__file__).parents[2]
    project = tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["project"]
    declared = {item for extra in project["optional-dependencies"].values() for item in extra}
    source = "".join(path.read_text("utf-8") for path in root.glob("src/**/*.py"))
    assert {"torch>=2.13"} < set(re.findall(r'pip install "([^"{]+)"', source)) <= declared


@pytest.mark.slow
def test_table_with_owners(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = (f"{i},{'ab'[i % 2]},{i * 7 % 11 / 3},{int(i % 3 == 0)}\n" for i in range(80))
    Path("x.csv").write_text("id,site,x,y\n" + "".join(rows))
    options = {"data": "x.csv", "owner": "site", "label": "y"}
    config = CompareConfig.read(None, options).model_copy(update={"split": "owner"})
    problem = config.build_problem()
    assert sum("'id'" in note for note in problem.notes) == 1
    run = ag.compare({"split owner": problem}, "fixed", "sync", stepsizes=[0.1], seeds=1, steps=3)
    assert "Split by owner" in str(run)
    assert run.scenarios[0].label == "split owner"
    assert run.scenarios[0].title.startswith("split owner: ")
    assert '\n"split owner",' in run.to_csv()
    other = ag.problems.Logistic("x.csv", label="y", features="x", n_workers=problem.n_workers)
    problems = {"split owner": problem, "other": other}
    run = ag.compare(problems, "fixed", "sync", stepsizes=[0.1], seeds=1, steps=3)
    assert "owner: split by owner" not in " ".join(str(run).split())


@pytest.mark.slow
@pytest.mark.parametrize("spacing", ["even", "quadratic"])
def test_setup_has_the_given_window(spacing):
    problem = ag.problems.Tridiagonal(3, n_workers=2)
    options = {"stepsizes": [0.1], "seeds": 1, "until_time": 9, "spacing": spacing, "window": 0.3}
    assert "window=0.3\n" in str(ag.compare(problem, "fixed", "sync", **options).setup())
