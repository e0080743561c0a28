"""Job accounting while SuperNodes and the ServerApp are killed and restarted."""

from __future__ import annotations

import json
import os
import random
import sys
import time
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.files import read_arrays
from asgrad.trace import JobStatus

pytest.importorskip("flwr")
sys.path.insert(0, os.path.dirname(__file__))
from deployment import Deployment

pytestmark = pytest.mark.slow

SERVER = """
import json, sys
import numpy as np
from flwr.app import Array, ArrayRecord
from flwr.serverapp import ServerApp
import asgrad as ag

app = ServerApp()

@app.main()
def main(grid, context):
    config = context.run_config
    sys.path.insert(0, config["tests"])
    from support.job_accounting import Account
    account = Account(3)
    result = ag.Flower("ringmaster:max_delay=4,stop_stale=true", 3, 0.5).start(
        grid, ArrayRecord({"w": Array(np.zeros((50, 20)))}), until_time=config["seconds"],
        train_config={"folder": config["folder"]}, folder=config["folder"],
        resume=config["resume"], on_open=account.on_open, on_arrival=account.on_arrival,
    )
    account.check(result.run, resumed=config["resume"])
    metrics_by_row = {row: dict(metrics) for row, metrics in result.train_metrics_clientapp.items()}
    with open(config["folder"] + "/metrics.json", "w") as file:
        json.dump(metrics_by_row, file)
"""
CLIENT = """
import random, time
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()

@app.query()
def query(message, context):
    config = ConfigRecord({"partition-id": context.node_config["partition-id"]})
    return Message(RecordDict({"config": config}), reply_to=message)

@app.train()
def train(message, context):
    partition, config = context.node_config["partition-id"], message.content["config"]
    w, token = message.content["arrays"]["w"].numpy(), random.getrandbits(50)
    time.sleep(random.uniform(0, 2 + partition))
    with open(f"{config['folder']}/done-{partition}.txt", "a") as file:
        file.write(f"{token} {config['server-round']}\\n")
    moved = ArrayRecord({"w": Array(w + 0.1 * (partition + 1 - w))})
    metrics = MetricRecord({"num-examples": 1, "token": token})
    return Message(RecordDict({"arrays": moved, "metrics": metrics}), reply_to=message)
"""
PROJECT = """
[project]
name = "soak"
version = "1.0.0"
description = "Fault injection test"
license = "Apache-2.0"
[tool.flwr.app]
publisher = "tests"
[tool.flwr.app.components]
serverapp = "server_app:app"
clientapp = "client_app:app"
[tool.flwr.app.config]
seconds = 1.0
folder = ""
tests = ""
resume = false
"""
SECONDS = 240.0


@pytest.mark.soak
def test_trace_matches_client_logs_despite_kills(tmp_path):
    app, run, rng = tmp_path / "app", tmp_path / "run", random.Random(5)
    app.mkdir()
    for name, text in {
        "server_app.py": SERVER, "client_app.py": CLIENT, "pyproject.toml": PROJECT
    }.items():  # fmt: skip
        (app / name).write_text(text)
    config = {"seconds": SECONDS, "folder": str(run), "tests": str(Path(__file__).parents[2])}
    killed: Counter[int] = Counter()
    with Deployment(tmp_path / "deployment") as deployment:
        for node in range(3):
            deployment.add_node(f"node{node}", node, 3)

        def restart_nodes(times: int) -> None:
            for _ in range(times):
                time.sleep(rng.uniform(5, 20))
                node = rng.randrange(3)
                deployment.kill(f"node{node}")
                time.sleep(rng.uniform(0, 5))
                deployment.add_node(f"node{node}", node, 3)
                killed[node] += 1
                time.sleep(20)  # time to reclaim its slot

        deployment.run(app, **config, resume=False)
        time.sleep(30)
        restart_nodes(2)
        deployment.kill_server_app()
        deployment.run(app, **config, resume=True)
        time.sleep(30)
        restart_nodes(2)
        end = time.monotonic() + 2 * SECONDS
        while not (run / "metrics.json").exists():
            assert time.monotonic() < end, deployment.log("superlink")
            time.sleep(1)
    check(run, killed)


def check(run: Path, killed: Counter[int]) -> None:
    """Compare the trace with the client logs, and its replay with the final model."""
    trace, reported = ag.Trace.load(run / "trace"), json.loads((run / "metrics.json").read_text())
    jobs, tokens = trace.jobs, {int(row): metrics["token"] for row, metrics in reported.items()}
    assert len(set(tokens.values())) == len(tokens)  # no reply enters twice
    done = {}
    for worker in range(3):
        for line in (run / f"done-{worker}.txt").read_text().splitlines():
            token, step = map(int, line.split())
            done[token] = worker, step
    for row, token in tokens.items():
        assert done[token] == (jobs.worker[row], jobs.read_step[row])
    arrived = np.isin(jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
    assert set(np.flatnonzero(arrived)) <= set(tokens)
    assert trace.n_steps == np.sum(jobs.fate == JobStatus.APPLIED)
    assert np.sum(jobs.fate == JobStatus.IN_FLIGHT) <= 3
    for worker in range(3):  # each draw is one job
        draws = jobs.draw[jobs.worker == worker]
        assert sorted(draws) == list(range(draws.size))
    lost = Counter(jobs.worker[jobs.fate == JobStatus.LOST].tolist())
    assert all(lost[worker] <= killed[worker] for worker in range(3))
    assignments = Counter(worker for worker, _, _ in trace.header.nodes)
    assert assignments == {worker: 2 + killed[worker] for worker in range(3)}  # 2 ServerApps
    replayed = ag.replay(trace, ag.problems.Remote.of_run(run), 0.5)
    last = read_arrays(run / "arrays.safetensors")["w"]
    assert np.array_equal(replayed.models[:, 0], last.reshape(-1))
