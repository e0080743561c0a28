"""Workers of several real processes on gloo, and trainers that share one run."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import asgrad as ag
from serving.test_processes import ASGRAD, read_status, run_command
from support.waiting import HEARTBEAT_LIMIT, LIMIT, wait_until

pytestmark = pytest.mark.slow
HERE = Path(__file__).parent


@pytest.fixture
def start_group(start):
    """Return a function that starts a script's processes with the variables that torchrun sets."""

    def start_group(size, script, *arguments):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "GLOO_SOCKET_IFNAME": "lo"}
        shared |= {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "TORCHELASTIC_RUN_ID": "test"}
        processes = []
        for rank in range(size):
            values = shared | {"RANK": rank, "LOCAL_RANK": rank, "GROUP_RANK": 0}
            variables = {name: str(value) for name, value in values.items() if size > 1}
            processes.append(start(sys.executable, HERE / script, *arguments, variables=variables))
        return processes

    return start_group


def read_log(path, rank=0):
    path = path.with_suffix(f".{rank}")
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [json.loads(line) for line in lines]


def test_cases_on_two_processes(tmp_path):
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", "serving.group_cases", str(tmp_path)]
    processes = [subprocess.Popen([*command, rank], env=environment) for rank in "01"]
    try:
        assert [process.wait(LIMIT) for process in processes] == [0, 0]
    finally:
        for process in processes:
            process.kill()


@pytest.mark.long
def test_two_groups_survive_kills_and_replay_exactly(start, start_group, tmp_path):
    folder, logs = tmp_path / "run", [tmp_path / name for name in "abc"]
    options = "--until-time", 900, "--worker-timeout", HEARTBEAT_LIMIT, "--checkpoint-seconds", 0.5
    server = start(*ASGRAD, "serve", "--out", folder, *options)
    survivor = start_group(2, "group_script.py", logs[0])
    victim = start_group(2, "group_script.py", logs[1], "--pause", 0.02)
    wait_until(lambda: min(len(read_log(log)) for log in logs[:2]) > 40)
    victim[1].kill()
    assert victim[0].wait(LIMIT) == 1  # without torchrun's help
    late = start_group(2, "group_script.py", logs[2], "--pause", 0.02)
    wait_until(lambda: len(read_log(logs[2])) > 40)
    server.send_signal(signal.SIGKILL)
    server.wait()
    step = read_status(folder)["step"]
    server = start(*ASGRAD, "serve", "--resume", folder)
    wait_until(lambda: all(read_log(log)[-1]["state"][4] > step + 30 for log in logs[::2]))
    (tmp_path / "stop").touch()
    assert [process.wait(LIMIT) for process in (*survivor, *late, server)] == [0] * 5

    for log in logs:
        first, second = ([row["state"] for row in read_log(log, rank)] for rank in range(2))
        n_common = min(len(first), len(second)) if log == logs[1] else None
        assert first[:n_common] == second[:n_common]
        assert first[-1][-1] < first[0][-1] or log != logs[0]  # the learning rate
    epochs = [[r["rows"] for rank in (0, 1) for r in read_log(log, rank)[:16]] for log in logs]
    assert all(sorted(np.ravel(epoch)) == list(range(256)) for epoch in epochs)
    assert epochs[0] != epochs[1] != epochs[2]
    final = load_file(folder / "model.safetensors")
    for path in tmp_path.glob("[ac].pt[01]"):
        torch.testing.assert_close(dict(torch.load(path)), final, rtol=0, atol=0)
    np.testing.assert_allclose(final["weight"], [[1, -2, 3]], atol=0.02)
    workers = read_status(folder)["workers"]
    assert [row["samples"] for row in workers] == [16 * row["steps"] for row in workers]
    assert ag.Trace.load(folder / "trace").n_workers in (2, 3)
    assert "bit for bit" in run_command("verify", folder).stdout


@pytest.mark.long
@pytest.mark.parametrize("library", ["huggingface", "lightning"])
def test_unequal_trainers_share_schedule_and_hand_over_checkpoints(
    library,
    start,
    start_group,
    tmp_path,
):
    folder, (doomed, slow, fast) = tmp_path / "run", (tmp_path / name for name in "abc")
    server = start(*ASGRAD, "serve", "--out", folder, "--worker-timeout", HEARTBEAT_LIMIT)

    def start_trainer(size, log, pause, *options):
        options += "--pause", pause, "--processes", size
        return start_group(size, "trainer_script.py", library, log, *options)

    def joined(log):
        return log.with_suffix(".joined")

    # The first leader dies, and the slow group of two processes takes over.
    start_trainer(1, doomed, 0.02, "--die-at", 25, "--until", joined(fast))
    others = start_trainer(2, slow, 0.1, "--after", joined(doomed), "--until", joined(fast))
    others += start_trainer(1, fast, 0.05, "--after", joined(slow))
    wait_until((tmp_path / "died").exists)
    wait_until(lambda: "was lost" in [row["state"] for row in read_status(folder)["workers"]])
    (tmp_path / "handed-over").touch()
    assert [process.wait(LIMIT) for process in (*others, server)] == [0] * 4

    steps = {log: [row for row in read_log(log) if "rate" in row] for log in (doomed, slow, fast)}
    for log in (slow, fast):
        rates, progress = ([row[key] for row in steps[log]] for key in ("rate", "progress"))
        np.testing.assert_allclose(rates, 0.05 * (1 - np.array(progress)), atol=1e-9)
    other_rank = [row for row in read_log(slow, 1) if "rate" in row]
    assert [row["rate"] for row in other_rank] == [row["rate"] for row in steps[slow]]
    rows = [row for step in steps[slow][:10] + other_rank[:10] for row in step["rows"]]
    assert sorted(rows) == list(range(80))
    assert steps[doomed][1]["rows"] != steps[fast][1]["rows"]

    saves = {log: [row for row in read_log(log) if "saved" in row] for log in steps}
    assert [bool(rows) for rows in saves.values()] == [True, True, False]
    assert all(row["leads"] for rows in saves.values() for row in rows)
    assert saves[slow][-1]["progress"] == 1
    final = load_file(folder / "model.safetensors")["net.weight"].item()
    for last in (read_log(slow)[-1], read_log(slow, 1)[-1], read_log(fast)[-1]):
        assert (last["final"], last["done"]) == (final, True)
