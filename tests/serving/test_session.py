"""The server of a run, against mock workers that answer every message at once."""

import pickle
import shutil
import time
from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest

from asgrad._base.files import read_json, write_json
from asgrad.serving import messages
from asgrad.serving.server import server
from asgrad.trace import JobStatus

pytestmark = pytest.mark.slow

ARCHITECTURE = messages.Architecture({"x": (2,)}, {}, frozen=0, dtype="float32")


class TwoWorkers:
    """A replacement for `ServerEndpoint` whose two workers reply in the order of their jobs."""

    share, serialize = staticmethod(np.copy), staticmethod(pickle.dumps)

    def __init__(self, ray, name, run_id):
        self.last_seen, self.run_id = {}, run_id
        self.inbox = deque(
            (worker, messages.Hello(messages.PROTOCOL, worker, ARCHITECTURE, "", 0))
            for worker in ("first", "second")
        )

    def receive(self, timeout):
        return (*self.inbox.popleft(), time.monotonic()) if self.inbox else None

    def post(self, worker, message):
        if isinstance(message, messages.ModelRequest):
            exports = {"model.safetensors": {"x": "x"}}
            reply = messages.InitialModel(np.zeros(2, "float32"), {}, exports, {})
        elif not isinstance(message, messages.Assignment):
            return
        elif message.is_final:
            reply = messages.Goodbye("")
        else:
            payload = np.ones(2, "float32").view(np.uint8)
            reply = messages.Update(message.row, payload, 0, {}, 1, 1, 0.0, 0, 0.0, {})
        self.inbox.append((worker, reply))

    def forget(self, worker):
        pass

    def close(self):
        pass


def test_dropped_updates_are_logged_at_powers_of_two(monkeypatch, tmp_path, capsys):
    """Worker 1 always replies one step after worker 0, which is too late for max_delay=1."""
    monkeypatch.setattr(server, "ServerEndpoint", TwoWorkers)
    settings = {"stepsize": 1.0, "workers": 2, "steps": 7, "keep_payloads": 0}
    with server.open_server(
        tmp_path / "run", "ringmaster:max_delay=1", settings, False, server.UnsavedOptions()
    ) as run_server:
        run = run_server.run(ray=None, name="mock")
    jobs = run.trace.jobs
    assert jobs.worker[jobs.fate == JobStatus.DROPPED].tolist() == [1] * 6
    assert run.result.model.tolist() == [-7, -7]
    assert [line for line in capsys.readouterr().err.splitlines() if "too late" in line] == [
        f"asgrad: worker 1: {updates} came too late and went unused; lengthen the rounds or raise "
        "max_delay"
        for updates in ("1 update", "2 updates", "4 updates")
    ]


def serve(folder, endpoint, monkeypatch, copies=None, resume=False, **settings):
    """Run `sync` against a mock endpoint, and return the server and its result."""
    monkeypatch.setattr(server, "ServerEndpoint", endpoint)
    settings |= {"stepsize": 1.0, "workers": 2, "keep_payloads": 0}
    with server.open_server(folder, "sync", settings, resume, server.UnsavedOptions()) as opened:
        return opened, opened.run(None, "mock", copies)


def test_run_id_survives_resuming_and_differs_between_runs(monkeypatch, tmp_path):
    ids = []

    def endpoint(ray, name, run_id):
        ids.append(run_id)
        return TwoWorkers(ray, name, run_id)

    for name, resume in (("a", False), ("b", False), ("a", True)):
        serve(tmp_path / name, endpoint, monkeypatch, resume=resume, steps=len(ids) + 1)
    metadata = read_json(tmp_path / "a/run.json")
    del metadata["run_id"]  # as in a run of an earlier release
    write_json(tmp_path / "a/run.json", metadata)
    for steps in (4, 5):
        serve(tmp_path / "a", endpoint, monkeypatch, resume=True, steps=steps)
    assert ids[0] == ids[2] != ids[1]
    assert ids[3] == ids[4] != ids[1]


def test_resumed_run_does_not_count_the_wait_for_its_first_worker(monkeypatch, tmp_path):
    class LateWorkers(TwoWorkers):
        n_calls = 0

        def receive(self, timeout):
            self.n_calls += 1
            if self.n_calls == 2:
                monkeypatch.setattr(time, "perf_counter", lambda: real_clock() + 5000)
            return super().receive(timeout) if self.n_calls > 3 else None

    real_clock = time.perf_counter
    serve(tmp_path / "run", TwoWorkers, monkeypatch, steps=2)
    _, run = serve(tmp_path / "run", LateWorkers, monkeypatch, None, True, steps=5, until_time=1000)
    assert (run.status, run.result.model.tolist()) == ("steps", [-5, -5])
    assert run.trace.header.end_time < 1000


def test_run_ends_if_it_waits_for_a_copy_that_has_exited(monkeypatch, tmp_path):
    copies = SimpleNamespace(n_running=2, exit_codes={}, close=lambda: None)

    class OneLeaves(TwoWorkers):
        def post(self, worker, message):
            is_job = isinstance(message, messages.Assignment)
            if is_job and (message.is_final or (worker, message.step) == ("second", 3)):
                self.inbox.append((worker, messages.Goodbye("")))
                copies.exit_codes[int(worker == "second")] = 0
                copies.n_running -= 1
            else:
                super().post(worker, message)

    opened, run = serve(tmp_path / "run", OneLeaves, monkeypatch, copies)
    assert "worker 1 has exited and sync cannot take a step with 1 worker" in opened.early_end
    assert (run.status, run.result.model.tolist()) == ("workers finished", [-3, -3])
    assert (run.trace.jobs.fate == JobStatus.LOST).any()
    assert run.result.failures == []


@pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")
def test_batch_size_and_deleted_updates_are_reported_once(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(server, "ServerEndpoint", TwoWorkers)
    settings = {"stepsize": 1.0, "workers": 2, "steps": 3, "keep_payloads": 20}
    options = server.UnsavedOptions()
    with server.open_server(tmp_path / "run", "sync", settings, False, options) as run_server:
        (warning,) = run_server.run(None, "mock").warnings
    assert "cannot be verified" in warning
    assert capsys.readouterr().err.count("counts a batch size of 1;") == 1


@pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")
@pytest.mark.parametrize(("steps", "storage"), [(0, "stored"), (2, "not kept")])
def test_resumed_run_notices_that_its_updates_were_deleted(monkeypatch, tmp_path, steps, storage):
    """A server that exceeds keep_payloads, and is killed before its next checkpoint, does that."""
    monkeypatch.setattr(server, "ServerEndpoint", TwoWorkers)
    for resume in (False, True):
        settings = {"stepsize": 1.0, "workers": 2, "steps": steps + resume}
        options = server.UnsavedOptions()
        with server.open_server(tmp_path / "run", "sync", settings, resume, options) as opened:
            run = opened.run(None, "mock")
        shutil.rmtree(run.folder / "deltas", ignore_errors=True)
    assert run.trace.header.gradients == storage
    assert any("cannot be verified" in text for text in run.warnings) == bool(steps)
