"""Stored runs of a served training script, or of a Flower app, replay and resume."""

import json
import shutil
from pathlib import Path

import pytest

import asgrad as ag
from compat.command_line import command
from compat.flower_app import train_flower
from compat.samples import for_each
from compat.stored_files import assert_same
from training.workers.loopback import run_isolated

pytestmark = [pytest.mark.slow, pytest.mark.compat]
_LAUNCH = """
import pathlib, sys
from asgrad.cli import main
sys.argv, code = {argv!r}, 0
try:
    main()
except SystemExit as error:
    code = error.code or 0
pathlib.Path({path!r}).write_text(str(code))
"""


def assert_continues(name, before, steps):
    trace = ag.Trace.load(f"{name}/trace")
    assert trace.n_steps == steps
    assert_same(trace.step_times[: before.n_steps], before.step_times, "step_times")
    assert "bit for bit" in command(f"verify {name}")


@for_each("served")
@pytest.mark.xdist_group("Ray")
def test_served_run_resumes(name, entry, tmp_path):
    before, steps = ag.Trace.load(f"{name}/trace"), entry["steps"] + 3
    script = shutil.copy(Path(__file__).with_name("own_loop.py"), ".")
    argv = ["asgrad", "launch", "--resume", name, "--steps", str(steps), script]
    code = _LAUNCH.format(argv=argv, path=str(tmp_path / "exit"))
    assert not run_isolated(code, tmp_path), "launch started Ray's dashboard"
    # The first worker may take all three steps before the other one has sent an update.
    status = json.loads(Path(name, "status.json").read_text())
    is_missing = status["state"] == "missing data"
    assert (tmp_path / "exit").read_text() == str(int(is_missing))
    assert_continues(name, before, steps)


@for_each("flower")
def test_flower_run_replays_to_its_model(name, entry):
    result = ag.replay(ag.Trace.load(f"{name}/trace"), ag.problems.Remote.of_run(name), 1.0)
    assert_same(result.models[:, 0], entry["model"], "the model")


@for_each("flower")
def test_flower_run_resumes(name, entry):
    pytest.importorskip("flwr")
    before, steps = ag.Trace.load(f"{name}/trace"), entry["steps"] + 6
    train_flower(name, steps=steps, resume=True)
    assert_continues(name, before, steps)
