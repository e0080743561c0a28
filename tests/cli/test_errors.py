"""Tests of one-line errors for invalid input."""

from __future__ import annotations

import pytest

from cli.helpers import get_error

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["compare", "--methods", "pur"], "Did you mean 'pure'"),
        (["compare", "--methods", "pure,sinc"], "Did you mean 'sync'"),
        (["compare", "--methods", "pure+kolskova"], "Did you mean 'koloskova'"),
        (["compare", "--methods", "ringmaster:max_dely=3"], "Did you mean 'max_delay'"),
        (["compare", "--methods", "ringmaster:max_delay=2.5"], "max_delay must be an integer"),
        (["compare", "--methods", "m-sync:m=11"], "m must be at most 10"),
        (["compare", "--methods", "pure:wait=11"], "wait must be at most 10"),
        (["compare", "--times", "linar"], "Did you mean 'linear'"),
        (["compare", "--times", "fixed:scale=-1"], "scale must be >= 0"),
        (["compare", "--split", "lable"], "Did you mean 'label'"),
        (["compare", "--split", "label label"], "must name each split once"),
        (["compare", "--split", ""], "must name each split once, got none"),
        (["compare", "--problem", "logistic"], "labels must have two classes"),
        (["compare", "--problem", "logistc"], "Did you mean 'logistic'"),
        (["compare", "--data", "nowhere.svm"], "no file nowhere.svm"),
        (["compare", "--data", "digts"], "Did you mean 'digits'"),
        (["compare", "--workers", "0"], "workers"),
        (["compare", "--workers", "5000"], "every worker needs at least one sample"),
        (["compare", "--stepsizes", "-1"], "--stepsizes must be finite and > 0"),
        (["compare", "--stepsizes", "a"], "--stepsizes must be a list of numbers"),
        (["train", "--slowdown", "1,2"], "one number for each of the 10 workers"),
        (["train", "--slowdown", "0.5"], "slowdown"),
        (["train", "--steps", "abc"], "--steps must be a valid integer, got 'abc'. Help: Stop"),
        (["train", "--stepsize", "0.1,0.2"], "--stepsize must be a valid number, got '0.1,0.2'"),
        (["train", "--until-time", "-1"], "--until-time: must be greater than 0, got -1.0"),
        (["train", "--method", "pur"], "Did you mean 'pure'"),
        (["train", "--out", "/proc/nothing"], "cannot write"),
        (["compare", "--target", "nan"], "target"),
        (["compare", "--out", "/proc/nothing"], "cannot write"),
        (["compare", "nowhere.toml"], "cannot read nowhere.toml"),
        (["compare", "--methods", "sync", "pure"], 'quote several: --methods "sync pure"'),
        (["compare", "--wrkers", "3"], "--wrkers"),
        (["compare", "."], "use --resume .; to reuse its settings, pass config.toml."),
        (["train", "pure"], "To pass methods, use --method pure"),
        (["frobnicate"], "frobnicate"),
        (["replay"], "Missing argument"),
        (["replay", "nowhere"], "no trace at nowhere"),
        (["replay", "my", "run"], "argument (run); put patterns and values that contain spaces in"),
        (["verify", "nowhere"], "no training run found at nowhere"),
        (["certify", "nowhere", "--stepsize", "0"], "stepsize must be finite and > 0, got 0"),
        (["show", "nowhere"], "no asgrad run found at nowhere"),
        (["paper", "asgrad-coda"], "Did you mean 'asgrad-code'"),
        (["paper", "mishchenko", "--data", "w7a.svm"], "this experiment makes its own data"),
        (["paper", "asgrad:steps=-1"], "steps must be an integer >= 1"),
        (["simulate", "rennala:batch=0"], "batch must be an integer >= 1"),
        (["simulate", "pure", "--steps", "-1"], "steps must be an integer >= 0"),
        (["simulate", "pure", "--until-time", "1e15"], "or pass force=True (--force)"),
        (["simulate", "pure", "--out", "/proc/nothing"], "cannot write"),
        (["simulate", "pure", "--workers", "0"], "--workers must be an integer >= 1, got 0"),
        (["simulate", "PURE"], "Did you mean 'pure'"),
        (["compare", "--data", "."], "is a folder. Give the path of a file in it"),
        (["compare", "--test", "nowhere.svm"], "test: data: no file"),
        (["consistency", "--systems", ""], "at least one system"),
        (["simulate", "pure", "--out", "a\nb"], "must not contain line breaks"),
        (["simulate", "mindflayer:trials=1|2"], "separate per-worker values with /, as in 1/2/5."),
        (["simulate", "pure", "--times", "fixed:1|2"], "Separate list items with /, as in 1/2/5."),
    ],
)
def test_invalid_input_is_one_line(arguments, expected, tmp_path):
    assert expected in get_error(*arguments, cwd=tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_invalid_config_file(tmp_path):
    path = tmp_path / "config.toml"
    path.write_text("methds = ['pure']\n")
    assert "Did you mean 'methods'" in get_error("compare", str(path))
    path.write_text("methods = [\n")
    assert "not valid TOML" in get_error("compare", str(path))
    path.write_text("seeds = 'many'\n")
    assert "seeds" in get_error("compare", str(path))


@pytest.mark.parametrize(
    "arguments",
    [
        ["show", "."],
        ["show", "./-unfinished"],
        ["replay", "/"],
        ["train", "--resume", "."],
        ["train", "--resume", ""],
    ],
)
def test_nameless_paths_hold_no_run(arguments, tmp_path):
    text = get_error(*arguments, cwd=tmp_path)
    assert any(
        expected in text
        for expected in ("no asgrad run", "no training run", "is not a trace", "no trace")
    )


LONG = "n" * 5000
NESTED = "[" * 100_000


@pytest.mark.parametrize(
    "arguments",
    [
        ["train", "--resume", LONG],
        ["train", "--out", LONG],
        ["train", "--out", "n" * 250],
        ["train", "--data", LONG],
        ["train", "nested.toml"],
        ["train", "--resume", "nested"],
        ["profile", "--out", LONG],
        ["profile", LONG],
        ["profile", "nested.toml"],
        ["show", LONG],
        ["show", "nested"],
        ["replay", LONG],
        ["verify", LONG],
        ["verify", "nested"],
        ["replay", "nested", "--config", "nested.toml"],
        ["compare", LONG],
        ["compare", "nested.toml"],
        ["compare", "--times", f"from-run:{LONG}"],
        [LONG],
        ["simulate", f"--{LONG}"],
        ["simulate", "pure", "--times", LONG],
        ["train", "--steps", LONG],
    ],
    ids=lambda arguments: " ".join(text[:12] for text in arguments),
)
def test_long_and_nested_input_is_one_line(arguments, tmp_path):
    (tmp_path / "nested.toml").write_text(f"a = {NESTED}")
    (tmp_path / "nested" / "trace").mkdir(parents=True)
    (tmp_path / "nested" / "model.safetensors").write_bytes(b"")
    (tmp_path / "nested" / "run.json").write_text(NESTED)
    before = sorted(tmp_path.rglob("*"))
    assert len(get_error(*arguments, cwd=tmp_path)) < 2000
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("train --lr -1", "asgrad: --lr: must be greater than 0"),
        ("train --stepsize=-1", "asgrad: --stepsize: must be greater than 0"),
        ("train --lr x", "asgrad: --lr must be a valid number"),
        ("train --batch -1", "asgrad: --batch: must be"),
        ("train --batch-size -1", "asgrad: --batch-size: must be"),
        ("train --problem mlp --regularization 1", "asgrad: --regularization: does not apply"),
        ("train --balanced", "asgrad: --balanced: "),
        ("train balanced.toml", "asgrad: balanced: "),
        ("train --resume run --lr 1 --batch-size 2", "remove --lr, --batch-size."),
        ("compare --metric los", "Did you mean 'loss'"),
    ],
)
def test_errors_name_options_as_typed(line, expected, tmp_path):
    (tmp_path / "balanced.toml").write_text("balanced = true")
    assert expected in get_error(*line.split(), cwd=tmp_path)
