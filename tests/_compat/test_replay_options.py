"""The command-line options of release cab5d88."""

import json
import sys

import pytest

from asgrad.cli import main
from compat.command_line import command

pytestmark = pytest.mark.filterwarnings("default:.* is deprecated; use :DeprecationWarning")

TRAIN = "--problem tridiagonal --dim 5 --workers 4 --steps 30 --method pure+koloskova+heavy-ball"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("old-options") / "run"
    command(f"train --on virtual {TRAIN} --out '{folder}'")
    return folder


@pytest.fixture
def asgrad(monkeypatch, capsys):
    """Return a function that runs a command and returns its exit code, stdout and stderr."""

    def call(name, path, options=""):
        monkeypatch.setattr(sys, "argv", ["asgrad", name, *options.split(), str(path)])
        try:
            main()
            code = 0
        except SystemExit as error:
            code = error.code or 0
        return code, *capsys.readouterr()

    return call


def test_engine_selects_the_backend(asgrad, run, tmp_path):
    code, _, stderr = asgrad("train", tmp_path / "old", f"--engine virtual {TRAIN} --out")
    assert code == 0
    assert "--engine is deprecated; use --on " in stderr
    models = [(folder / "model.safetensors").read_bytes() for folder in (run, tmp_path / "old")]
    assert models[0] == models[1]


def test_method_stepsize_keeps_the_recorded_optimizer(asgrad, run):
    def results(recipe):
        return json.loads(asgrad("replay", run, f"--json --recipe {recipe}")[1])["results"]

    _, stdout, stderr = asgrad("replay", run, "--json --method-stepsize mishchenko")
    assert "--method-stepsize is deprecated; use --recipe " in stderr
    assert json.loads(stdout)["results"] == results("mishchenko+heavy-ball")
    assert json.loads(stdout)["results"] != results("mishchenko")


@pytest.mark.parametrize(("flag", "name"), [("--verify", "verify"), ("--no-verify", "replay")])
def test_verify_flags_select_the_command(asgrad, run, flag, name):
    code, stdout, stderr = asgrad("replay", run, flag)
    assert (code, stdout) == (0, asgrad(name, run)[1])
    assert f"{flag} is deprecated; use `asgrad {name}` " in stderr


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--verify --stepsizes 0.1", "remove --stepsizes."),
        ("--verify --method-stepsize koloskova", "remove --method-stepsize."),
        ("--recipe sgd --method-stepsize koloskova", "cannot be combined"),
        ("--method-stepsize heavy-ball", "stepsize rule"),
    ],
)
def test_invalid_combinations(asgrad, run, options, message):
    code, _, stderr = asgrad("replay", run, options)
    assert code == 2
    assert message in stderr


def test_old_options_are_hidden():
    assert "--engine" not in command("train --help")
    text = command("replay --help")
    assert "--verify" not in text
    assert "--method-stepsize" not in text
