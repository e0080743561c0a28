"""Servers and workers as real processes that are killed and restarted."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import asgrad as ag
from asgrad.serving.server.run_folder import verify_served_run
from asgrad.trace import JobStatus
from support.waiting import HEARTBEAT_LIMIT, LIMIT, wait_until

pytestmark = pytest.mark.slow

SCRIPT = str(Path(__file__).with_name("train_script.py"))
ASGRAD = [sys.executable, "-m", "asgrad"]
RECIPE = "rounds:seconds=0.1+int8+nesterov:momentum=0.3+download"


def read_status(folder):
    path = folder / "status.json"
    return json.loads(path.read_text()) if path.exists() else {"step": 0, "workers": []}


def run_command(*arguments):
    result = subprocess.run([*ASGRAD, *map(str, arguments)], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result


def assert_solved(folder):
    weights = load_file(folder / "model.safetensors")["weight"]
    np.testing.assert_allclose(weights, [[1, -2, 3]], atol=0.02)


@pytest.mark.long
def test_kills_of_a_worker_and_of_the_server_and_a_late_join(start, tmp_path):
    folder, stop = tmp_path / "run", tmp_path / "stop"
    worker = [sys.executable, SCRIPT, "--stop-file", stop]
    options = ["--method", RECIPE, "--worker-timeout", HEARTBEAT_LIMIT, "--checkpoint-seconds", 0.5]
    server = start(*ASGRAD, "serve", "--out", folder, *options)
    survivor, victim = start(*worker), start(*worker)
    intruder = start(*worker, variables={"RAY_AUTH_TOKEN": "0" * 64}, stderr=subprocess.PIPE)

    def updates():
        return [row["n_updates"] for row in read_status(folder)["workers"]]

    wait_until(lambda: len(updates()) == 2 and min(updates()) > 2)
    victim.kill()
    wait_until(lambda: "was lost" in [row["state"] for row in read_status(folder)["workers"]])
    step = read_status(folder)["step"]
    wait_until(lambda: read_status(folder)["step"] > step + 10)
    server.kill()
    server.wait()
    step = read_status(folder)["step"]
    server, late = start(*ASGRAD, "serve", "--resume", folder), start(*worker)
    wait_until(lambda: read_status(folder)["step"] > step + 20)
    wait_until(lambda: any(f":{late.pid}" in row["name"] for row in read_status(folder)["workers"]))
    status = run_command("status", folder).stdout
    assert all(f":{process.pid} " in status for process in (survivor, late))
    assert status.count(" s ago") == 2
    stop.touch()
    assert [process.wait(LIMIT) for process in (survivor, late, server)] == [0, 0, 0]

    output = intruder.communicate(timeout=LIMIT)[1].decode()
    assert "is wrong or missing" in output.splitlines()[-1]
    assert (output.count("Traceback"), output.count("InvalidAuthToken")) == (1, 0)
    trace = ag.Trace.load(folder / "trace")
    assert trace.n_workers == 2
    assert (trace.jobs.fate == JobStatus.LOST).any()
    assert sum(updates()) == trace.jobs.delivered.sum()
    assert verify_served_run(folder)[-1] == trace.n_steps
    assert_solved(folder)


@pytest.mark.long
@pytest.mark.xdist_group("Ray")
def test_launch_restarts_a_killed_copy_that_returns_after_the_end(tmp_path):
    folder = tmp_path / "run"
    result = run_command(
        "launch", "--workers", 2, "--method", RECIPE, "--steps", 40,
        "--worker-timeout", HEARTBEAT_LIMIT,
        "--out", folder, SCRIPT, "--die-once", tmp_path / "died", "--late", folder / "trace",
    )  # fmt: skip
    assert "killed by signal 9; restarting" in result.stderr
    assert "stopped by: steps" in result.stdout
    assert "Goodput: " in result.stdout
    assert "bit for bit" in run_command("verify", folder).stdout
    assert_solved(folder)
