"""The app in examples/flower_app on a real SuperLink with three SuperNodes."""

from __future__ import annotations

import os
import shutil
import sys
import time
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.files import read_arrays
from asgrad.problems.recorded_updates import DeltaReader
from asgrad.trace import JobStatus
from support.waiting import LIMIT, wait_until
from training.workers.loopback import run_isolated

pytest.importorskip("flwr")
sys.path.insert(0, os.path.dirname(__file__))
from deployment import APP, Deployment

pytestmark = pytest.mark.slow


@pytest.fixture
def federation(tmp_path):
    """A deployment with three nodes, the app folder and the run folder."""
    app = shutil.copytree(APP, tmp_path / "digits")
    with Deployment(tmp_path / "deployment") as deployment:
        for node in range(3):
            deployment.add_node(f"node{node}", node, 3)
        yield deployment, app, tmp_path / "run"


def load_and_verify(run: Path) -> ag.Trace:
    """Return the trace of a finished run, after checking that it replays exactly."""
    trace = ag.Trace.load(run / "trace")
    again = ag.replay(trace, ag.problems.Remote.of_run(run), 0.3)
    last = read_arrays(run / "arrays.safetensors")["weight"]
    assert np.array_equal(again.models[:, 0], last.reshape(-1))
    return trace


def workers_with_updates(run: Path) -> set[int]:
    """Return the workers that have a stored update."""
    try:
        return {worker for worker, _ in DeltaReader(run / "deltas")._locations}
    except ag.AsgradError:
        return set()


def test_guide_app_trains_on_federation(federation):
    deployment, app, run = federation
    run_id = deployment.run(app, seconds=600, folder=str(run))
    wait_until(lambda: len(workers_with_updates(run)) == 3, lambda: deployment.log("superlink"))
    deployment.flwr("stop", run_id)
    wait_until((run / "report.html").exists, lambda: deployment.log("superlink"))
    trace = load_and_verify(run)
    assert set(trace.jobs.worker[trace.jobs.fate == JobStatus.APPLIED]) == {0, 1, 2}
    assert len(trace.header.nodes) == 3


def simulate(folder: Path) -> None:
    """Run the app in Flower's simulation, which starts Ray. Call this only in isolation."""
    app = shutil.copytree(APP, folder / "digits")
    with Deployment(folder / "deployment", simulated=True) as deployment:
        deployment.run(app, seconds=20, folder=str(folder / "run"))
        is_done = (folder / "run" / "report.html").exists
        wait_until(is_done, lambda: deployment.log("superlink"))


def call_isolated(function, folder: Path) -> None:
    """Call a function of this file with `folder`, in a loopback-only namespace."""
    here = Path(__file__).parent
    code = (
        f"import sys; sys.path[:0] = {[str(here), str(here.parents[1])]!r}\n"
        "import test_deployment as tests\n"
        f"tests.{function.__name__}(tests.Path({str(folder)!r}))"
    )
    run_isolated(code, folder, timeout=2 * LIMIT)


@pytest.mark.soak
def test_guide_app_runs_in_simulation(tmp_path):
    call_isolated(simulate, tmp_path)  # Ray continues without the blocked dashboard
    assert load_and_verify(tmp_path / "run").n_steps > 20


SERVER_APP = """
import numpy as np
from flwr.app import Array, ArrayRecord
from flwr.serverapp import ServerApp

import asgrad as ag

app = ServerApp()


@app.main()
def main(grid, context):
    strategy = ag.Flower("pure", 3, 0.3, wait_timeout=60, min_timeout=3600)
    strategy.start(
        grid, ArrayRecord({"weight": Array(np.zeros(2))}), until_time=3600, evaluate_config={},
        evaluate_every=10, folder=context.run_config["folder"],
    )
"""
CLIENT_APP = """
import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()


@app.query()
@app.train()
@app.evaluate()
def reply(message, context):
    index = context.node_config["partition-id"]
    records = {
        "config": ConfigRecord({"partition-id": index}),
        "arrays": ArrayRecord({"weight": Array(np.full(2, float(index)))}),
        "metrics": MetricRecord({"num-examples": 1, "loss": float(index**2)}),
    }
    return Message(RecordDict(records), reply_to=message)
"""


def train_with_late_and_killed_node(folder: Path) -> None:
    """Start node 2 during the run, and then kill node 1. No timeout expires within an hour."""
    app, run = shutil.copytree(APP, folder / "digits"), folder / "run"
    (app / "server_app.py").write_text(SERVER_APP)
    (app / "client_app.py").write_text(CLIENT_APP)
    evaluations = run / "evaluations-of-clients.jsonl"

    def wait_for_loss(loss: float) -> None:
        wait_until(lambda: evaluations.exists() and f": {loss}}}" in evaluations.read_text(), log)

    with Deployment(folder / "deployment") as deployment:
        log = partial(deployment.log, "superlink")
        for node in range(2):
            deployment.add_node(f"node{node}", node, 3)
        run_id = deployment.run(app, folder=str(run))
        wait_for_loss((0 + 1) / 2)
        deployment.add_node("node2", 2, 3)
        wait_for_loss((0 + 1 + 4) / 3)
        deployment.kill("node1")
        wait_for_loss((0 + 4) / 2)
        wait_until(lambda: 2 in workers_with_updates(run), log)
        deployment.flwr("stop", run_id, "here")
        wait_until((run / "report.html").exists, log)


@pytest.mark.long
def test_late_node_trains_and_killed_node_blocks_nothing(tmp_path):
    call_isolated(train_with_late_and_killed_node, tmp_path)
    trace = load_and_verify(tmp_path / "run")
    jobs = trace.jobs
    assert [worker for worker, _, joined in trace.header.nodes if joined > 0] == [2]
    assert set(jobs.worker[jobs.fate == JobStatus.APPLIED]) == {0, 1, 2}
    # `pure` keeps one job per worker in flight, so each absence loses exactly one: the first job of
    # worker 2, which had no node yet, and the last job of worker 1.
    first, last = np.flatnonzero(jobs.worker == 2)[0], np.flatnonzero(jobs.worker == 1)[-1]
    assert np.flatnonzero(jobs.fate == JobStatus.LOST).tolist() == [first, last]
    assert trace.absences.worker.tolist() == [2, 1]
    assert np.isnan(trace.absences.end_time).tolist() == [False, True]


def test_telemetry_and_update_check_are_disabled():
    from flwr.supercore import constant, telemetry

    assert telemetry.FLWR_TELEMETRY_ENABLED == "0"
    assert os.environ[constant.FLWR_DISABLE_UPDATE_CHECK] == "1"


@pytest.mark.soak
def test_restarted_node_reclaims_its_worker(federation):
    deployment, app, run = federation
    run_id = deployment.run(app, seconds=600, folder=str(run))
    time.sleep(40)
    deployment.kill("node1")
    time.sleep(5)
    deployment.add_node("node1-again", 1, 3)
    time.sleep(90)
    deployment.flwr("stop", run_id)
    wait_until((run / "report.html").exists, lambda: deployment.log("superlink"))
    trace = load_and_verify(run)
    jobs = trace.jobs
    assert trace.header.stopped_by == "interrupted"
    changed = [entry for entry in trace.header.nodes if entry[2] > 0]
    assert [entry[0] for entry in changed] == [1]
    assert set(jobs.worker[jobs.fate == JobStatus.LOST]) == {1}
    assert np.any(
        (jobs.worker == 1) & (jobs.fate == JobStatus.APPLIED) & (jobs.assign_time > changed[0][2])
    )
