"""Stored training runs verify, replay and resume from the command line."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

import asgrad as ag
from compat.command_line import command, get_error
from compat.samples import for_each, get_folder
from compat.stored_files import (
    assert_same,
    assert_same_model,
    read_json,
    read_model,
    unchanged,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.compat,
    pytest.mark.filterwarnings("always::asgrad.errors.AsgradWarning"),
]


def is_uncorrected(sample):
    """Select the runs that used no rule that was corrected. test_corrected.py has the others."""
    return not sample.entry.get("corrected")


@for_each("training", "flower", "served", where=is_uncorrected)
@pytest.mark.usefixtures("changes_no_file")
def test_run_verifies(name, entry):
    output = command(f"verify {name}")
    assert "bit for bit" in output or "within the relative tolerance" in output
    assert "bit for bit" in output or entry.get("rounds_differently")


@for_each("training", where=lambda sample: sample.name in ("training", "training-float32"))
def test_verify_detects_a_change_beyond_its_tolerance(sample):
    model = read_model(sample.name)
    changed = model * (1 + (1e-3 if model.itemsize == 4 else 1e-8))
    save_file({"model": changed}, f"{sample.name}/model.safetensors")
    with unchanged(sample.name):
        get_error(f"verify {sample.name}")


@for_each("training")
@pytest.mark.usefixtures("changes_no_file")
def test_replay_command_accepts_a_run(name):
    command(f"replay {name} --stepsizes 0.05")


@for_each("training", "unfinished training", where=is_uncorrected)
def test_run_resumes(sample, name, entry):
    target, steps = name.removesuffix("-unfinished"), entry.get("resume_to", entry["steps"] + 15)
    latest = max(Path(name, "checkpoints").glob("step-*"))
    digests = read_json(latest / "checkpoint.json")["facts"]["digests"]
    command(f"train --resume {target} --steps {steps}")
    assert ag.Trace.load(f"{target}/trace").n_steps == steps
    resumed = read_json(Path(target, "run.json"))["digests"]
    assert digests.items() <= resumed.items(), "the run restarted instead of resuming"
    command(f"verify {target}")
    model = read_model(target)
    if "resumed_model" in entry:
        assert_same_model(model, entry["resumed_model"], model.dtype.name)
    if "ends_as" in entry:  # it is long enough to amplify any change of rounding
        assert_same(model, read_model(get_folder(sample.release) / entry["ends_as"]), "the model")


@for_each("training", where=lambda sample: sample.name == "training")
def test_failed_resume_changes_nothing(name):
    with unchanged(name):
        assert "workers" in get_error(f"train --resume {name} --steps 200 --workers 5")


@for_each("training", where=lambda sample: sample.name == "training")
@pytest.mark.usefixtures("changes_no_file")
def test_model_starts_a_new_run(name):
    options = "--data breast-cancer --workers 3 --on virtual --steps 1 --stepsize 1e-12"
    command(f"train {options} --x0 {name}/model.safetensors --out new")
    assert_same_model(read_model("new"), read_model(name))


@for_each("unrecorded training")
def test_unrecorded_run_resumes_with_its_totals(name, entry):
    def read_totals(steps):
        trace = ag.Trace.load(f"{name}/trace")
        assert (trace.is_recorded, trace.n_steps) == (False, steps)
        return np.round([trace.n_jobs, trace.mean_delay * steps, trace.max_delay])

    before, steps = read_totals(entry["steps"]), entry["steps"] + 15
    assert_same(before, entry["totals"], "the totals", rtol=1e-9)
    command(f"train --resume {name} --steps {steps}")
    assert (read_totals(steps) >= before).all()
