"""A comparison continues inside its runs, with the bits of an undisturbed one."""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from contextlib import suppress

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay import batching, checkpoints
from asgrad.errors import AsgradWarning
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from support.short_jobs import Killed, assert_same_bits, run_in_short_jobs, save_at_every_step

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures", "no_warnings")]

PROBLEM = ag.problems.Tridiagonal(6, n_workers=3, noise=0.1)
OPTIONS = {"steps": 40, "evaluations": 8, "seeds": 1, "metric": "loss", "threads": 1}


@pytest.mark.parametrize(
    "method",
    [
        "ace",
        "pure+top-k:k=2+adam",
        *(
            pytest.param(method, marks=pytest.mark.long)
            for method in ("fedavg+scaffold", "d-psgd", "pure+local-adam:n=2,stepsize=0.01")
        ),
    ],
)
def test_short_jobs_give_the_same_bits(method, tmp_path):
    def compare(**options):  # the largest stepsize diverges
        options |= {"stepsizes": [0.1, 0.3, 1e9], "protocol": "grid", "average": True}
        return ag.compare(PROBLEM, "exponential", [method], **OPTIONS | options)

    assert_same_bits(run_in_short_jobs(compare, tmp_path, n_saves=15), compare())


def test_batches_that_ended_are_not_repeated(tmp_path, monkeypatch):
    """With a user's kernel, one request may replay its stepsizes in turn."""
    monkeypatch.setattr(batching.ReplayTask, "isolates_lanes", True)

    def compare(**options):
        options |= {"stepsizes": [0.1, 0.3, 1e9], "protocol": "grid"}
        return ag.compare(PROBLEM, "exponential", ["pure"], **OPTIONS | options)

    assert_same_bits(run_in_short_jobs(compare, tmp_path, n_saves=15), compare())


def make_study(on_gradient=lambda: None):
    def gradient(x, worker):
        on_gradient()
        return x - (x[0] > 0.2) - 1

    problem = ag.Problem(gradient=gradient, loss=lambda x: np.sum((x - 1) ** 2), dim=2, n_workers=3)
    return lambda **more: ag.compare(problem, "linear", "pure", stepsizes=[0.02], **OPTIONS | more)


def kill_in_first_run(compare, folder):
    with save_at_every_step(n_saves=30), pytest.raises(Killed):
        compare(out=folder / "run")
    (path,) = folder.rglob("*.npz")
    return path


def test_checkpoint_has_no_pickle_and_is_ignored_if_damaged(tmp_path):
    path = kill_in_first_run(compare := make_study(), tmp_path)
    with np.load(path, allow_pickle=False) as stored:
        model = next(stored[name] for name in stored if name.endswith("/models"))
        assert all(stored[name].dtype.kind in "iufb" for name in stored)
    content = path.read_bytes()
    assert model.any()
    path.write_bytes(content.replace(model.tobytes(), (2 * model).tobytes()))
    assert_same_bits(compare(out=tmp_path / "run", resume=True), compare())


def test_checkpoint_is_deleted_when_its_run_ends(tmp_path):
    with save_at_every_step(n_saves=60), suppress(Killed):
        make_study()(out=tmp_path / "run", seeds=2)
    assert sorted(path.suffix for path in tmp_path.glob("*/pieces/*")) == [".npz", ".parquet"]


def test_failed_write_warns_once(tmp_path, monkeypatch):
    def fail(path):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(checkpoints, "fsync", fail)
    with save_at_every_step(), pytest.warns(AsgradWarning, match="no checkpoints: No space") as all:
        result = make_study()(out=tmp_path / "run", seeds=2)
    assert len(all) == 1
    assert_same_bits(result, make_study()(seeds=2))


@pytest.mark.parametrize(("write_seconds", "interval"), [(1, 600), (30, 1800)])
def test_writes_take_at_most_two_percent(write_seconds, interval, tmp_path, monkeypatch):
    now, starts = 0, []

    def list_arrays():
        nonlocal now
        starts.append(now)
        now += write_seconds
        yield "x", np.zeros(1)

    monkeypatch.setattr(checkpoints, "time", type("Clock", (), {"monotonic": lambda: now}))
    checkpointer = checkpoints.Checkpointer(tmp_path / "run.npz")
    checkpointer.restore("", write_seconds * 1e9, None)
    while (now := now + 1) < 10_000:
        if checkpointer.is_due():
            checkpointer.save("", list_arrays())
    assert starts[:2] == [interval, 2 * interval + write_seconds]
    assert len(starts) * write_seconds < 0.02 * now


@pytest.mark.skipif(os.name != "posix", reason="Windows has no SIGTERM")
def test_sigterm_waits_for_a_checkpoint_and_then_reaches_its_handler(tmp_path):
    sent, saved = [], []

    def send_once_running():
        if list(tmp_path.glob("*/run.json")) and not saved:
            time.sleep(0.05)
            if not sent and list(tmp_path.rglob("*.running")):
                sent.append(os.kill(os.getpid(), signal.SIGTERM))

    def handle(number, frame):
        saved.append(list(tmp_path.rglob("*.npz")))
        raise Killed

    compare = make_study(on_gradient=send_once_running)
    previous = signal.signal(signal.SIGTERM, handle)
    try:
        with pytest.raises(Killed):
            compare(out=tmp_path / "run")
        assert signal.getsignal(signal.SIGTERM) is handle
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert len(saved[0]) == 1


@pytest.mark.skipif(os.name != "posix", reason="Windows has no SIGTERM")
def test_sigterm_does_not_wait_for_the_runs_of_a_killed_job(tmp_path):
    (tmp_path / "pieces").mkdir()
    (tmp_path / "pieces/partial-0.running").touch()
    received = []
    previous = signal.signal(signal.SIGTERM, lambda *_: received.append(True))
    try:
        with checkpoints.saving_on_sigterm(tmp_path):
            signal.raise_signal(signal.SIGTERM)
            assert received
    finally:
        signal.signal(signal.SIGTERM, previous)


@pytest.mark.skipif(os.name != "posix", reason="it forks")
@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_forked_child_does_not_wait_for_a_checkpoint(tmp_path):
    with checkpoints.saving_on_sigterm(tmp_path):
        (tmp_path / "pieces").mkdir()
        (mark := tmp_path / "pieces/partial-0.running").touch()
        (child := multiprocessing.get_context("fork").Process(target=time.sleep, args=[20])).start()
        child.terminate()
        child.join()
        assert child.exitcode != 0
        assert mark.exists()


def test_run_that_has_ended_holds_sigterm_back_until_it_is_saved(tmp_path, monkeypatch):
    marks, save = [], ComparisonWriter.save_piece

    def save_piece(*arguments):
        marks.append(len(list(tmp_path.rglob("*.running"))))
        save(*arguments)

    monkeypatch.setattr(checkpoints, "_POLL_SECONDS", 0)
    monkeypatch.setattr(ComparisonWriter, "save_piece", save_piece)
    make_study()(out=tmp_path / "run")
    assert marks == [1]
