"""Tests of `asgrad serve` and `asgrad launch`: evaluation, TensorBoard, output and Ctrl-C."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import asgrad as ag
from asgrad.cli.evaluation import load_evaluate
from asgrad.serving.server.worker_board import WorkerBoard
from cli.helpers import get_error
from support.waiting import wait_until

pytestmark = pytest.mark.slow

SCRIPT = """
import sys, time
import numpy as np

def distance(step, arrays):
    return {"test_loss": float(np.abs(arrays["weight"] - 3).sum()), "accuracy": 0.25}

if __name__ == "__main__":
    print("started")
    import torch
    import asgrad as ag

    model = torch.nn.Linear(2, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            optimizer.zero_grad()
            (model(torch.rand(2, 2)) - 3).square().sum().backward()
            worker.log(answer=42)
            optimizer.step()
            time.sleep(0.01)
    sys.stderr.write("no newline")
"""
needs_signals = pytest.mark.skipif(sys.platform == "win32", reason="needs process groups")


def read_scalars(folder):
    loader = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    events = loader.EventAccumulator(str(folder)).Reload()
    return {
        tag: [(event.step, event.value) for event in events.Scalars(tag)]
        for tag in events.Tags()["scalars"]
    }


@pytest.mark.parametrize(
    ("source", "options", "expected"),
    [
        ("", "--evaluate missing.py", "missing.py cannot be read"),
        ("", "--evaluate user.py", "must define a function evaluate(step, arrays)"),
        ("score = 3", "--evaluate user.py:score", "function score(step, arrays), got 3"),
        ("\n1 / 0", "--evaluate user.py", "user.py, line 2 cannot be run"),
        ("", "--evaluate-every 5", "requires --evaluate"),
        ("", "--evaluate user.py --evaluate-every -1", "--evaluate-every must be"),
        pytest.param(
            "import asgrad, torch\nwith asgrad.join(torch.nn.Linear(1, 1)): pass",
            "--evaluate user.py",
            "calls ag.join when it is imported",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_invalid_evaluation_is_rejected_before_the_run(source, options, expected, tmp_path):
    (tmp_path / "user.py").write_text(source)
    assert expected in get_error("launch", *options.split(), "user.py", cwd=tmp_path)
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", {"samples": None, "decay": None, "own_data": None, "overlap": None}),
        ("--same-data", {"own_data": False}),
        ("--steps 5", {"many_workers": None}),
        ("--many-workers", {"many_workers": True}),
        (
            "--samples 640 --decay 0.5 --own-data --no-overlap",
            {"samples": 640, "decay": 0.5, "own_data": True, "overlap": False},
        ),
    ],
)
@pytest.mark.parametrize("command", ["serve", "launch"])
def test_options_reach_the_server(command, options, expected, monkeypatch):
    received = {}

    def open_server(out, recipe, overrides, resume, options):
        received.update(overrides)
        raise ag.AsgradError("opened")

    for module in ("serve", "launcher"):
        monkeypatch.setattr(f"asgrad.serving.server.{module}.open_server", open_server)
    script = [__file__] if command == "launch" else []
    assert get_error(command, *options.split(), *script) == "asgrad: opened"
    assert expected.items() <= received.items()


def test_an_error_in_evaluate_names_its_line(tmp_path):
    (tmp_path / "user.py").write_text("def evaluate(step, arrays):\n    return arrays['w']")
    evaluate = load_evaluate(str(tmp_path / "user.py"))
    assert evaluate(0, {"w": 2.0}) == 2.0
    with pytest.raises(ag.AsgradError, match="line 2 failed at step 7: KeyError"):
        evaluate(7, {})


def test_tensorboard_gets_the_means_of_the_workers_metrics(tmp_path):
    board = WorkerBoard(tmp_path)
    for step, updates in enumerate([[{"a": 1}, {"a": 2, "b": 5}], [], [{"a": 7}]]):
        for metrics in updates:
            board.add(metrics)
        board.flush(step)
    expected = {"a": [(0, 1.5), (2, 7)], "b": [(0, 5)]}
    assert read_scalars(tmp_path / "tensorboard" / "workers") == expected


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a command like a terminal's foreground job."""
    (tmp_path / "train.py").write_text(SCRIPT)
    processes = []

    def start(*arguments):
        environment = {k: v for k, v in os.environ.items() if k != "PYTHONUNBUFFERED"}
        with open(tmp_path / "out", "w") as out, open(tmp_path / "err", "w") as err:
            process = subprocess.Popen(
                [sys.executable, "-m", "asgrad", *arguments], cwd=tmp_path, stdout=out, stderr=err,
                env=environment, start_new_session=True,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )  # fmt: skip
        processes.append(process)
        return process

    yield start
    for process in processes:
        process.terminate()
        process.wait()


def find_processes(folder):
    """Return the names of the processes whose working directory is `folder`."""
    names = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "cwd").readlink() == folder:
                names.append((process / "comm").read_text().strip())
    return names


def interrupt(process, folder):
    """Press Ctrl-C, check that the command stops quietly, and return its last line."""
    os.killpg(process.pid, signal.SIGINT)
    assert process.wait(300) == 130
    lines = (folder / "err").read_text().splitlines()
    assert all(line.startswith("asgrad: ") for line in lines), lines
    wait_until(lambda: not find_processes(folder))
    return lines[-1]


@needs_signals
@pytest.mark.slow
@pytest.mark.xdist_group("Ray")
def test_launch_evaluates_stops_quietly_and_resumes(start, tmp_path):
    options = ["--evaluate", "train.py:distance", "--evaluate-every", "0.2"]
    process, run = start("launch", "--out", "run", *options, "train.py"), tmp_path / "run"
    wait_until(lambda: "worker 1 joined" in (tmp_path / "err").read_text())
    wait_until(lambda: (run / "tensorboard" / "workers").exists())
    assert "[worker 1] started\n" in (tmp_path / "out").read_text()  # while the copy runs
    hint = interrupt(process, tmp_path)
    assert "asgrad: starting worker 1 " in (tmp_path / "err").read_text()
    assert "asgrad: evaluation at step 0, " in (tmp_path / "err").read_text()

    command, *arguments = shlex.split(hint.partition("resume with: asgrad ")[2])
    steps = ag.Trace.load(run / "trace").n_steps + 5
    assert start(command, "--json", "--steps", str(steps), *arguments).wait(300) == 0
    result = json.loads((tmp_path / "out").read_text())
    lines = (tmp_path / "err").read_text().splitlines()
    assert {"[worker 0] started", "[worker 1] no newline"} <= set(lines)
    distance = pytest.approx(np.abs(load_file(run / "model.safetensors")["weight"] - 3).sum())
    assert result["metrics"] == {"loss": None, "test_loss": distance, "accuracy": 0.25}
    evaluations = read_scalars(run / "tensorboard")["test loss"]
    assert (evaluations[0][0], evaluations[-1]) == (0, (steps, distance))
    assert {value for _, value in read_scalars(run / "tensorboard" / "workers")["answer"]} == {42}


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.xdist_group("Ray")
@pytest.mark.parametrize("phase", ["Ray", "copies", "first model"])
def test_ctrl_c_during_start_up_leaves_no_run_or_a_resumable_one(phase, start, tmp_path):
    process, run = start("launch", "--workers", "1", "--out", "run", "train.py"), tmp_path / "run"
    conditions = {
        "Ray": lambda: "raylet" in find_processes(tmp_path),
        "copies": lambda: "started" in (tmp_path / "out").read_text(),
        "first model": (run / "start.safetensors").exists,
    }
    wait_until(conditions[phase])
    hint = interrupt(process, tmp_path)
    assert run.exists() == ("--resume run" in hint) == (phase == "first model")
    if run.exists():
        assert start("launch", "--resume", "run", "--steps", "3", "train.py").wait(300) == 0
        assert ag.Trace.load(run / "trace").n_steps == 3
