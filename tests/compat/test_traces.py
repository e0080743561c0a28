"""Stored traces and profiles replay to their recorded models, and serve as worker times."""

import json

import pytest

import asgrad as ag
from compat.command_line import command
from compat.problems import make_problem
from compat.samples import for_each
from compat.stored_files import assert_same

pytestmark = [pytest.mark.slow, pytest.mark.compat, pytest.mark.usefixtures("changes_no_file")]


@for_each("trace")
@pytest.mark.usefixtures("no_warnings")
def test_trace_replays_to_its_model(name, entry):
    result = ag.replay(ag.Trace.load(name), make_problem(**entry["problem"]), entry["stepsize"])
    assert_same(result.models[:, 0], entry["model"], "the model", rtol=1e-9)


@for_each("trace")
def test_replay_command_accepts_a_trace(name):
    command(f"replay {name} --data breast-cancer --stepsizes 0.05")


@for_each("profile", "served")
def test_run_serves_as_worker_times(name):
    command(f"simulate pure --times from-run:{name} --steps 9")


@for_each("profile", having="advise")
def test_advice_uses_the_measured_times(name, entry):
    advice = json.loads(command(f"advise {name} {entry['advise']} --json"))
    assert entry["times"] in advice["train_command"]


@for_each("elastic")
def test_elastic_run_certifies(name):
    command(f"certify {name} --method variance-bounded --quick")
