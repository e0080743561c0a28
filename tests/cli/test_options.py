"""Tests of options generated from configuration fields."""

from __future__ import annotations

import shlex
import tomllib
from typing import Any

import numpy as np
import pytest
import typer
from typer.main import get_command

from asgrad._runs.config import ProblemConfig, TrainConfig
from asgrad.cli.app import app
from asgrad.cli.options import with_options
from asgrad.experiments.advice.config import AdviseConfig
from asgrad.experiments.comparison.config import CompareConfig
from cli.helpers import asgrad

RENAMED = {
    "batch": "batch_size", "best": "metric", "deadline": "timeout_factor", "evenly": "balanced",
    "least_deadline": "min_timeout", "max_refused": "max_nonfinite", "patience": "wait_timeout",
    "strength": "regularization", "widen": "max_grid_extensions",
}  # fmt: skip


@pytest.mark.parametrize(
    ("command", "config", "others"),
    [
        ("compare", CompareConfig, {"extra_stepsizes"}),
        ("advise", AdviseConfig, set()),
        ("train", TrainConfig, {"resources"}),  # a table
        ("elastic", ProblemConfig, set()),
        ("profile", ProblemConfig, set()),
        ("replay", ProblemConfig, {"workers"}),  # its trace has them
        ("certify", ProblemConfig, {"workers", "gradient_norm"}),  # always evaluated
    ],
)
def test_every_field_has_an_option(command, config, others):
    options = {parameter.name: parameter for parameter in get_command(app).commands[command].params}
    assert set(config.model_fields) - set(options) == others
    for name in set(config.model_fields) - others:
        assert options[name].opts[0] == f"--{RENAMED.get(name, name).replace('_', '-')}"
        assert config.model_fields[name].description[1:] in options[name].help
    arguments = [name for name, option in options.items() if option.param_type_name == "argument"]
    assert arguments in (["config"], ["run"], ["trace"])


def test_values_are_parsed_by_field_type():
    received = {}

    fields = ["methods", "split", "target", "stepsizes", "test", "equal", "seeds"]

    @with_options(CompareConfig, only=fields)
    def compare(options: dict[str, Any]) -> None:
        received.update(options)

    @with_options(TrainConfig, only=["cpus", "slowdown", "until_time", "on", "restarts"])
    def train(options: dict[str, Any], last: int = 3) -> None:
        received.update(options, last=last)

    small = typer.Typer()
    small.command()(compare)
    small.command()(train)
    for line, expected in {
        "compare --seeds 5,7": {"seeds": [5, 7]},
        "compare --seeds 5": {"seeds": 5},
        'compare --methods "sync pure:wait=1|2+clip" --split "label shared" --target 0.1,1e-2': {
            "methods": ["sync", "pure:wait=1|2+clip"],
            "split": ["label", "shared"],
            "target": [0.1, 0.01],
        },
        "compare --split label --target 0.1 --lr 1 --test 0.2 --equal": {
            "split": "label", "target": 0.1, "stepsizes": [1.0], "test": 0.2, "equal": True,
        },
        "compare --test a.svm": {"test": "a.svm"},
        "train --cpus 1 --slowdown 2 --until-time 3 --on ray --restarts 4 --last 5": {
            "cpus": 1.0, "slowdown": [2.0], "until_time": 3.0, "on": "ray", "restarts": 4,
            "last": 5,
        },
        "train --cpus 1,0.5": {"cpus": [1.0, 0.5], "last": 3},
    }.items():  # fmt: skip
        received.clear()
        get_command(small).main(shlex.split(line), standalone_mode=False)
        assert received == expected


@pytest.mark.slow
def test_problem_options_reach_every_command(tmp_path):
    options = ["--split", "dirichlet", "--alpha", "7", "--regularization", "2", "--x0", "ones"]
    options += ["--regularizer", "nonconvex"]
    run = str(tmp_path / "run")
    asgrad("train", *options, "--workers", "2", "--steps", "1", "--out", run)
    config = tomllib.loads((tmp_path / "run" / "config.toml").read_text())
    assert (config["alpha"], config["strength"], config["regularizer"]) == (7, 2, "nonconvex")
    trace = str(tmp_path / "trace")
    assert asgrad("simulate", "pure", "--workers", "2", "--steps", "1", "--out", trace).stdout
    printed = asgrad("replay", trace, *options, "--stepsizes", "1e-12").stdout
    assert "split dirichlet" in printed
    # λ Σ x²/(1 + x²) = 640 for 640 ones; at equal scores every class has log(10).
    assert f"{640 + np.log(10):.5g}" in printed
    profile = ["--workers", "2", "--seconds", "0.3", "--out", str(tmp_path / "profile")]
    assert asgrad("profile", *options, *profile).returncode == 0
