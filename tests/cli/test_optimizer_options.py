"""Tests of --momentum and --weight-decay."""

import pytest

from cli.helpers import get_error, get_json

pytestmark = pytest.mark.slow

QUADRATIC = ["--problem", "tridiagonal", "--dim", "8", "--workers", "2", "--steps", "9"]


@pytest.mark.parametrize(
    ("options", "recipe"),
    [
        ("--momentum 0.5", "pure+heavy-ball:momentum=0.5"),
        ("--momentum 0", "pure"),
        ("--weight-decay 0.25", "pure+sgd:weight_decay=0.25"),
        ("--momentum 0.5 --weight-decay 0.25", "pure+heavy-ball:momentum=0.5,weight_decay=0.25"),
        ("--method sync+adam:momentum=0.1 --momentum 0.5", "sync+adam:momentum=0.5"),
    ],
)
def test_train_options_equal_recipe(options, recipe, tmp_path):
    common = "train", *QUADRATIC, "--on", "virtual", "--lr", "0.1"
    output = get_json(*common, *options.split(), cwd=tmp_path)
    assert output["method"] == recipe
    assert output["metrics"] == get_json(*common, "--method", recipe, cwd=tmp_path)["metrics"]


def test_replay_options_equal_recipe(tmp_path):
    run = get_json("train", *QUADRATIC, "--on", "virtual", "--out", tmp_path / "run")["run"]
    output = get_json("replay", run, "--momentum", "0.5")
    assert output == get_json("replay", run, "--recipe", "heavy-ball:momentum=0.5")
    assert output["results"] != get_json("replay", run)["results"]


def test_compare_applies_options_to_every_method(tmp_path):
    options = "--methods sync,pure:wait=1|2 --momentum 0.5 --seeds 1 --lr 0.1"
    output = get_json("compare", *QUADRATIC, *options.split(), cwd=tmp_path)
    methods = {row["method"] for row in output["scenarios"][0]["results"]}
    assert methods == {f"{m}+heavy-ball:momentum=0.5" for m in ("sync", "pure", "pure:wait=2")}
    resume = "compare", "--resume", output["run"], "--momentum", "0.9"
    assert "remove --momentum" in get_error(*resume, cwd=tmp_path)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--momentum 1", "train: --momentum must"),
        ("--weight-decay -1", "train: --weight-decay must"),
        (
            "--method pure+s-ggt --momentum 0.5",
            "--momentum does not apply to the optimizer 's-ggt'",
        ),
    ],
)
def test_invalid_optimizer_options(options, expected, tmp_path):
    assert expected in get_error("train", *options.split(), cwd=tmp_path)
