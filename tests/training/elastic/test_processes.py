"""Elastic training in real gloo processes: equality with DDP, consistency and failures."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from multiprocessing import resource_tracker
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("torch")

import asgrad as ag

sys.path.insert(0, str(Path(__file__).parent))  # the processes that are launched find it there too
import jobs

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def trained():
    """Results of two processes that train with elastic rules and with DDP."""
    settings = {"lr": 0.1, "momentum": 0.9, "weight_decay": 1e-3, "nesterov": True}
    compared = [
        (jobs.network, {"lr": 0.1}),
        (jobs.network, settings, 3),
        (jobs.IrregularNetwork, settings),
    ]
    rules = ["norm-bounded:beta=0", "norm-bounded:beta=0.1", "variance-bounded"]
    late = [*((jobs.network, rule) for rule in rules), (jobs.IrregularNetwork, "variance-bounded")]
    return ag.elastic.launch(jobs.train_both, 2, compared, late)


def test_beta_one_matches_ddp_bitwise(trained):
    """Only in process 0: with DDP, the others' running statistics see one more local batch."""
    for actual, expected in trained[0][0]:
        assert len(actual) >= 6
        assert all(map(np.array_equal, actual, expected, strict=True))


def test_processes_finish_with_same_model(trained):
    first, second = (both[1].copy() for both in trained)
    assert all(map(np.array_equal, first.pop()[0], second.pop()[0], strict=True))
    for (actual, result), (expected, _) in zip(first, second, strict=True):
        assert all(map(np.array_equal, actual, expected, strict=True))
        assert (result.late[:, 0] > 0).any()  # process 1 sleeps between its layers
        consistency = result.consistency
        assert 0 < consistency.measured <= consistency.bound * (1 + 1e-3)


@pytest.mark.long
@pytest.mark.parametrize(
    ("how", "text"),
    [
        ("is killed", "launch: process 1 was terminated by SIGKILL before it finished."),
        pytest.param("hangs", "another process did not respond for 2 s.", marks=pytest.mark.soak),
        pytest.param(
            "ends",
            "all processes must take the same number of steps, got one that stopped after 3; ",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_lost_process_raises(error_line, how, text):
    assert text in error_line(lambda: ag.elastic.launch(jobs.lose_a_process, 2, how))


@pytest.mark.long
def test_child_blocks_sigint_and_exits_with_parent():
    """Ctrl-C during its imports would print a long traceback."""
    command = "import asgrad as ag, jobs; ag.elastic.launch(jobs.report_sigint, 1)"
    folders = os.pathsep.join([str(Path(__file__).parent), *sys.path])
    launching = subprocess.Popen(
        [sys.executable, "-c", command],
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": folders},
    )
    with launching:
        assert launching.stdout.readline() == b"True\n"
        launching.kill()
        assert not launching.stdout.read()  # EOF once the child has exited


def test_child_that_fails_to_start_raises(error_line, monkeypatch):
    """Also when the payload exceeds the pipe's capacity."""
    resource_tracker.ensure_running()
    monkeypatch.setattr("multiprocessing.spawn._python_exe", os.fsencode(shutil.which("false")))
    text = error_line(lambda: ag.elastic.launch(len, 2, bytes(1_000_000)))
    assert 'under `if __name__ == "__main__":`' in text


@pytest.mark.long
def test_unknown_network_interface_raises(error_line, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "nowhere0")
    text = error_line(lambda: ag.elastic.launch(jobs.raise_value_error, 1))
    assert "gloo cannot connect the processes: Unable to find address for: nowhere0. " in text


@pytest.mark.long
def test_child_exception_is_reported(error_line):
    text = error_line(lambda: ag.elastic.launch(jobs.raise_value_error, 1))
    assert text == "launch: process 0 failed: ValueError: no more data"
    text = error_line(lambda: ag.elastic.launch(lambda: None, 1))
    assert text.startswith("launch: function and arguments must be picklable and importable")
