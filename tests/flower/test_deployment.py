"""The app of docs/guide/flower.md on Flower's own deployment: a SuperLink and three SuperNodes."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad.problems.deltas import Deltas
from asgrad.trace import JobStatus
from training.workers.loopback import run_isolated

pytest.importorskip("flwr")
sys.path.insert(0, os.path.dirname(__file__))
from deployment import Deployment, app_of_document

DOCUMENT = Path(__file__).parents[2] / "docs/guide/flower.md"


@pytest.fixture
def place(tmp_path):
    """A deployment with three nodes, and the app."""
    app = app_of_document(DOCUMENT, tmp_path / "digits")
    with Deployment(tmp_path / "deployment") as deployment:
        for node in range(3):
            deployment.add_node(f"node{node}", node, 3)
        yield deployment, app, tmp_path / "run"


def waited_for(there, seconds: float, logs) -> None:
    """Wait until something is so, for a while."""
    end = time.monotonic() + seconds
    while not there():
        assert time.monotonic() < end, logs()
        time.sleep(0.5)


def checked(run: Path) -> ag.Trace:
    """The trace of a run that has ended, which its replay gives back bit for bit."""
    trace = ag.Trace.load(run / "trace")
    again = ag.replay(trace, ag.problems.Remote.of_run(run), 0.3)
    last = ag.files.read_arrays(run / "arrays.safetensors")["weight"]
    assert np.array_equal(again.models[:, 0], last.reshape(-1))
    return trace


def delivered(run: Path) -> set[int]:
    """The workers of which something is on disk."""
    try:
        return {worker for worker, _ in Deltas(run / "deltas")._places}
    except ag.AsgradError:
        return set()


def test_the_app_of_the_documentation_trains_on_a_federation(place):
    """Once every client has delivered, `flwr stop` ends the run; the trace replays."""
    deployment, app, run = place
    number = deployment.run(app, seconds=600, folder=str(run))
    waited_for(lambda: len(delivered(run)) == 3, 300, lambda: deployment.log("superlink"))
    deployment.flwr("stop", number)
    waited_for((run / "report.html").exists, 150, lambda: deployment.log("superlink"))
    trace = checked(run)
    assert set(trace.jobs.worker[trace.jobs.fate == JobStatus.APPLIED]) == {0, 1, 2}
    assert len(trace.header.nodes) == 3


def simulate(folder: Path) -> None:
    """Run the app in Flower's simulation, which starts Ray. Call this only in isolation."""
    app = app_of_document(DOCUMENT, folder / "digits")
    with Deployment(folder / "deployment", simulated=True) as deployment:
        deployment.run(app, seconds=20, folder=str(folder / "run"))
        is_done = (folder / "run" / "report.html").exists
        waited_for(is_done, 150, lambda: deployment.log("superlink"))


@pytest.mark.soak
def test_guide_app_runs_in_simulation(tmp_path):
    here = Path(__file__).parent
    code = (
        f"import sys; sys.path[:0] = {[str(here), str(here.parent)]!r}\n"
        "import test_deployment as tests\n"
        f"tests.simulate(tests.Path({str(tmp_path)!r}))"
    )
    run_isolated(code, tmp_path)  # Ray continues without the blocked dashboard
    assert checked(tmp_path / "run").n_steps > 20


def test_telemetry_and_update_check_are_disabled():
    from flwr.supercore import constant, telemetry

    assert telemetry.FLWR_TELEMETRY_ENABLED == "0"
    assert os.environ[constant.FLWR_DISABLE_UPDATE_CHECK] == "1"


@pytest.mark.soak
def test_a_node_is_killed_and_started_anew_and_the_run_is_stopped(place):
    """Its worker goes on with the new node, of the same partition; `flwr stop` keeps all."""
    deployment, app, run = place
    number = deployment.run(app, seconds=600, folder=str(run))
    time.sleep(40)
    deployment.kill("node1")
    time.sleep(5)
    deployment.add_node("node1-again", 1, 3)
    time.sleep(90)
    deployment.flwr("stop", number)
    waited_for((run / "report.html").exists, 90, lambda: deployment.log("superlink"))
    trace = checked(run)
    jobs = trace.jobs
    assert trace.header.stopped_by == "interrupted"
    changed = [entry for entry in trace.header.nodes if entry[2] > 0]
    assert [entry[0] for entry in changed] == [1]
    assert set(jobs.worker[jobs.fate == JobStatus.LOST]) == {1}
    assert np.any(
        (jobs.worker == 1) & (jobs.fate == JobStatus.APPLIED) & (jobs.assign_time > changed[0][2])
    )
