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
from asgrad.serving.server.run_folder import verify_served_run
from asgrad.trace import JobStatus

pytestmark = pytest.mark.slow

N_KILLS = 100


def compute_model(trace, weights, logs, n_lives):
    """Return the final model from the jobs' numbers of steps, without their payloads."""
    jobs = trace.jobs
    models = [np.zeros(n_lives)]
    last_read = {}
    rows = trace.contributions
    for step in range(trace.n_steps):
        model = models[-1].copy()
        for row in np.sort(rows.job[rows.first_step == step]):
            life = round(logs[row]["life"])
            read = models[jobs.read_step[row]]
            update = logs[row]["momentum"] * (read - last_read.get(life, read))
            update[life] += jobs.work[row]
            model += weights[row] * logs[row]["share"] * update
            last_read[life] = read
        models.append(model)
    return models[-1]


@pytest.mark.soak
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="needs root on Linux")
@pytest.mark.parametrize(
    "options", [[], ["--lr", "1", "--method", "rounds:seconds=0.1"]], ids=["default", "waiting"]
)
def test_no_update_is_lost_or_applied_twice(tmp_path, options):
    isolate = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
    script = Path(__file__).with_name("hosts.py")
    command = [*isolate, sys.executable, script, tmp_path, str(N_KILLS), *options]
    subprocess.run(command, check=True, timeout=2400)

    folder = tmp_path / "run"
    trace = ag.Trace.load(folder / "trace")
    jobs = trace.jobs
    lines = (folder / "workers.jsonl").read_text().split("\n")[1:]
    logs = dict(map(json.loads, lines))
    lives = {row: round(metrics["life"]) for row, metrics in logs.items()}
    records = list(tmp_path.glob("life-*"))
    assert len(records) == N_KILLS
    for record in records:  # what the workers know to have been received
        answered = dict(map(int, line.split()) for line in record.read_text().splitlines())
        rows = {row for row, life in lives.items() if record.name == f"life-{life}"}
        assert all(jobs.delivered[row] and jobs.work[row] == n for row, n in answered.items())
        assert len(rows - answered.keys()) <= 1  # a kill can fall between update and answer

    model = load_file(folder / "model.safetensors")["x"][:, 0]
    applied = np.flatnonzero(jobs.fate == JobStatus.APPLIED)
    rows = trace.contributions
    np.testing.assert_array_equal(np.sort(rows.job), applied)
    if options:
        steps = np.searchsorted(trace.step_times, jobs.arrival_time[applied])
        weights = 1 / np.bincount(steps)[steps]
    else:  # they follow the measured speeds
        weights = rows.weight[np.argsort(rows.job)]
        assert 0 < weights.min() <= weights.max() <= 1
        last_jobs = {lives[row]: logs[row] for row in applied}
        assert sum(job["momentum"] > 0 for job in last_jobs.values()) >= N_KILLS / 10
        assert any(logs[row]["share"] < 1 for row in applied)
    expected = compute_model(trace, dict(zip(applied, weights, strict=True)), logs, len(model))
    np.testing.assert_allclose(model, expected, rtol=1e-6, atol=1e-6)
    assert verify_served_run(folder)[-1] == trace.n_steps
