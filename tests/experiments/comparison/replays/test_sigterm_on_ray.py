"""A batch system sends SIGTERM to all processes of a job, including those of a local Ray."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from support.waiting import wait_until

pytest.importorskip("ray")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc"),
]

STUDY = """
import os, time
import asgrad as ag

def gradient(x):
    with open(LOG, "a") as log:
        log.write(".")
    time.sleep(PAUSE)
    return x - 1

LOG, PAUSE = os.path.abspath("gradients"), 0.02
problem = ag.Problem(gradient=gradient, loss=lambda x: (x - 1) @ (x - 1), dim=1, n_workers=1)
result = ag.compare(
    problem, "fixed", ["sync"], stepsizes=[0.002], steps=400, seeds=1, metric="loss", on="ray",
    out="run", resume="auto",
)
print(result.runs("", "sync")[0].loss[-1, 0])
"""


def list_family(pid):
    """Return the ID of a process, and those of its descendants."""
    files = Path(f"/proc/{pid}/task").glob("*/children")
    children = [int(word) for file in files for word in file.read_text().split()]
    return [pid, *(each for child in children for each in list_family(child))]


def is_running(pid):
    with suppress(OSError):
        return "zombie" not in Path(f"/proc/{pid}/status").read_text()
    return False


def test_comparison_saves_its_runs_and_ends_cleanly(tmp_path):
    (tmp_path / "study.py").write_text(STUDY)
    command, log = [sys.executable, "study.py"], tmp_path / "gradients"
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as job:
        wait_until(lambda: list(tmp_path.rglob("*.running")) and log.stat().st_size > 200)
        processes = list_family(job.pid)
        for pid in processes:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        errors = [line for line in job.stderr if "Compiling kernels" not in line]
    assert len(processes) > 3
    assert (abs(job.returncode), errors) == (signal.SIGTERM, [])
    assert len(list(tmp_path.rglob("*.npz"))) == 1
    wait_until(lambda: not any(map(is_running, processes)))
    log.unlink()
    loss = float(subprocess.check_output(command, cwd=tmp_path))
    assert loss == pytest.approx(0.998**800)
    assert log.stat().st_size < 350
