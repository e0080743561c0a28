"""The job script and the manifest in examples/."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import asgrad as ag
from asgrad.serving.server.run_folder import verify_served_run

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PROGRAMS = ("slurmctld", "slurmd", "sbatch", "munged", "unshare", "ip")


@pytest.mark.parametrize("name", ["slurm_job.sh", "kuberay.yaml"])
def test_guide_links_the_file(name):
    text = (ROOT / "examples" / name).read_text("utf-8")
    assert f"/examples/{name})" in (ROOT / "docs/reference/running.md").read_text("utf-8")
    assert "RAY_memory_monitor_refresh_ms" in text


def test_worker_pods_have_shared_memory():
    yaml = pytest.importorskip("yaml")
    _, job = yaml.safe_load_all((ROOT / "examples/kuberay.yaml").read_text("utf-8"))
    pod = job["spec"]["template"]["spec"]
    mounts = {mount["mountPath"]: mount["name"] for mount in pod["containers"][0]["volumeMounts"]}
    assert {"name": mounts["/dev/shm"], "emptyDir": {"medium": "Memory"}} in pod["volumes"]


@pytest.mark.skipif(sys.platform == "win32", reason="needs bash")
def test_slurm_task_looks_like_a_single_process(tmp_path):
    task = re.search(r"bash -c '([^']*)'", (ROOT / "examples/slurm_job.sh").read_text("utf-8"))[1]
    slurm = {"SLURM_PROCID": "3", "SLURM_LOCALID": "1", "SLURM_NTASKS": "4", "PMI_SIZE": "4"}
    command = ["bash", "-c", task.replace("python train.py", "env")]
    lines = subprocess.check_output(command, env=slurm | {"PATH": os.defpath}, text=True).split()
    assert "ASGRAD_RANK=3" in lines
    assert not [line for line in lines if line.startswith(tuple(slurm))]


@pytest.mark.soak
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="needs root on Linux")
@pytest.mark.skipif(
    not all(map(shutil.which, PROGRAMS)),
    reason="needs Slurm; on Debian, the packages slurmctld, slurmd, slurm-client, munge, iproute2",
)
def test_slurm_job_survives_a_requeue_and_a_failed_worker(tmp_path):
    namespaces = ["--net", "--mount", "--uts", "--ipc", "--pid"]
    isolate = ["unshare", *namespaces, "--fork", "--mount-proc", "--kill-child"]
    script = Path(__file__).with_name("slurm_cluster.py")
    command = [*isolate, "sh", "-c", '"$@"; exit', "sh", sys.executable, script]
    try:
        subprocess.run(command, cwd=tmp_path, check=True, timeout=1200)
    finally:
        for path in tmp_path.glob("job.log"):
            print(path.read_text())

    preempted = tmp_path / "preempted"
    saved = json.loads((preempted / "status.json").read_text())
    assert saved["state"] == "interrupted"
    assert verify_served_run(preempted)[-1] == saved["step"] >= 3

    record = (tmp_path / "job.txt").read_text().split()
    assert {"JobState=COMPLETED", "Restarts=1", "ExitCode=0:0"} <= set(record)
    (folder,) = (tmp_path / "runs").iterdir()
    status = json.loads((folder / "status.json").read_text())
    assert status["state"] == "budget"
    assert [worker["state"] for worker in status["workers"]] == ["was lost", "finished"]
    trace = ag.Trace.load(folder / "trace")
    earlier = ag.Trace.load(preempted / "trace").step_times
    np.testing.assert_array_equal(trace.step_times[: saved["step"]], earlier)
    assert verify_served_run(folder)[-1] == trace.n_steps > saved["step"]
    weights = load_file(folder / "model.safetensors")["linear.weight"]
    np.testing.assert_allclose(weights, [[1, -2, 3]], atol=0.02)

    log = (tmp_path / "job.log").read_text()
    results = re.findall(r"task (\d) of 3 has (.*)", log)
    assert results == [(task, str(weights.tolist())) for task in "12"]
