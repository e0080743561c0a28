"""Stored checkpoints resume from Python, to the model that their release computed."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import asgrad as ag
from compat.own_classes import RECIPES, BrokenWorker, Centers
from compat.problems import make_problem
from compat.samples import for_each
from compat.stored_files import assert_same, assert_same_model

pytestmark = [
    pytest.mark.slow,
    pytest.mark.compat,
    pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning"),
]


def resume(folder, entry):
    return ag.train(
        make_problem(**entry["problem"]),
        RECIPES.get(entry["recipe"], entry["recipe"]),
        entry["stepsize"],
        clients=entry.get("clients"),
        dtype=entry.get("dtype"),
        workers=ag.Virtual(entry["times"]) if "times" in entry else ag.Threads(),
        steps=entry["resume_to"],
        checkpoints=ag.Checkpoints(folder),
        resume=True,
    )


def replay(trace, entry):
    problem = make_problem(**entry["problem"])
    return ag.replay(trace, problem, entry["stepsize"], dtype=entry.get("dtype")).models[:, 0]


@for_each("checkpoints", where=lambda sample: not sample.entry.get("corrected"))
def test_checkpoint_resumes(name, entry):
    run = resume(name, entry)
    assert run.trace.n_steps == entry["resume_to"]
    if "times" in entry:  # a run on threads is not deterministic
        assert_same(run.model, entry["model"], "the model", rtol=1e-9)
    if "loss" in entry:
        assert_same(run.loss[-1], entry["loss"], "the last loss", rtol=1e-9)
    assert_same(replay(run.trace, entry), run.model, "the replayed model", rtol=1e-9)


@for_each("checkpoints", having="corrected")
def test_checkpoint_with_a_corrected_rule_resumes_and_says_so(name, entry):
    with pytest.warns(ag.errors.AsgradWarning, match=f"corrected.*{entry['corrected']}"):
        run = resume(name, entry)
    assert run.trace.n_steps == entry["resume_to"]
    assert np.abs(run.model - entry["model"]).max() > 1e-6


@for_each("python training")
def test_run_replays_and_resumes(name, entry):
    expected, dtype = load_file(f"{name}/expected.safetensors"), entry["dtype"]
    assert_same_model(replay(ag.Trace.load(f"{name}/trace"), entry), expected["stored"], dtype)
    assert_same_model(resume(f"{name}/checkpoints", entry).model, expected["resumed"], dtype)


@for_each("checkpoints with lost jobs")
def test_checkpoint_with_lost_jobs_resumes(name, entry):
    state = load_file(max(Path(name).glob("step-*")) / "state.safetensors")
    lost, steps = state["event_row"][state["event_kind"] == 1], entry["steps"] + 10
    checkpoints = ag.Checkpoints(name)
    run = ag.train(
        Centers(), entry["recipe"], 0.05, steps=steps, checkpoints=checkpoints, resume=True
    )
    assert run.trace.n_steps == steps
    assert_same(np.flatnonzero(run.trace.jobs.fate == 4), np.sort(lost), "the lost jobs")
    replayed = ag.replay(run.trace, Centers(), 0.05).models[:, 0]
    assert_same(run.model, replayed, "the replayed model", rtol=1e-9)


@for_each("virtual checkpoints")
def test_virtual_run_keeps_its_past_and_its_retired_worker(name, entry):
    """Release 0.16.0 let a worker rejoin that had no restarts left, and timed links otherwise."""
    problem, workers = BrokenWorker(entry["n_errors"]), ag.Virtual(entry["times"], restarts=0)
    options = {"workers": workers, "checkpoints": ag.Checkpoints(name), "resume": True}
    run = ag.train(problem, entry["recipe"], 0.05, steps=entry["resume_to"], **options)
    trace, stored, absences = run.trace, entry["step_times"], run.trace.absences
    assert trace.n_steps == entry["resume_to"]
    assert trace.step_times[: len(stored)].tolist() == stored
    replayed = ag.replay(trace, BrokenWorker(0), 0.05).models[:, 0]
    assert_same(run.model, replayed, "the replayed model", rtol=1e-9)
    if entry["n_errors"]:
        returns = absences.end_time[absences.worker == 1]
        np.testing.assert_array_equal(returns, [*entry["returns"], np.nan])
        assert not trace.jobs.delivered[trace.jobs.worker == 1].any()
    if "model" in entry:
        assert_same(run.model, entry["model"], "the model", rtol=1e-9)
