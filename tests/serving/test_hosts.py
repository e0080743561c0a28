"""A served run across hosts, with a hundred kills."""

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import asgrad as ag
from asgrad.serving._server.run_folder import verify_served_run
from asgrad.trace import JobStatus
from asgrad.training.checkpoint import list_checkpoints

N_KILLS = 100


@pytest.mark.soak
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="needs root on Linux")
@pytest.mark.parametrize(
    "options", [[], ["--method", "rounds:seconds=0.1"]], ids=["default", "waiting"]
)
def test_no_update_is_lost_or_applied_twice(tmp_path, options):
    isolate = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
    script = Path(__file__).with_name("hosts.py")
    # An explicit rate turns off the adaptation to long rounds, which scales the updates.
    command = [*isolate, sys.executable, script, tmp_path, str(N_KILLS), "--lr", "1", *options]
    subprocess.run(command, check=True, timeout=1500)

    folder = tmp_path / "run"
    trace = ag.Trace.load(folder / "trace")
    jobs = trace.jobs
    lines = (folder / "workers.jsonl").read_text().split("\n")[1:]
    lives = {row: round(metrics["life"]) for row, metrics in map(json.loads, lines)}
    records = list(tmp_path.glob("life-*"))
    assert len(records) == N_KILLS
    for record in records:  # what the workers know to have been received
        answered = dict(map(int, line.split()) for line in record.read_text().splitlines())
        rows = {row for row, life in lives.items() if record.name == f"life-{life}"}
        assert all(jobs.delivered[row] and jobs.work[row] == n for row, n in answered.items())
        assert len(rows - answered.keys()) <= 1  # a kill can fall between update and answer

    model = load_file(folder / "model.safetensors")["x"]
    applied = np.flatnonzero(jobs.fate == JobStatus.APPLIED)
    if options:
        steps = np.searchsorted(trace.step_times, jobs.arrival_time[applied])
        weights = 1 / np.bincount(steps)[steps]
    else:  # they follow the measured speeds; int2 is exact for an update of one coordinate
        rows = trace.contributions
        np.testing.assert_array_equal(np.sort(rows.job), applied)
        weights = rows.weight[np.argsort(rows.job)]
        assert 0 < weights.min() <= weights.max() <= 1
        state = load_file(list_checkpoints(folder / "checkpoints")[-1] / "state.safetensors")
        model = model + state["download_residual"][:, 0]  # what int2 has not published yet
    expected = np.zeros_like(model)
    np.add.at(expected, [lives[row] for row in applied], weights * jobs.work[applied])
    np.testing.assert_allclose(model, expected, atol=1e-6)
    assert verify_served_run(folder)[-1] == trace.n_steps
