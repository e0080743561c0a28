"""The server of a run, against mock workers that answer every message at once."""

import pickle
import time
from collections import deque

import numpy as np

from asgrad.serving import messages, server
from asgrad.trace import JobStatus

ARCHITECTURE = messages.Architecture({"x": (2,)}, {}, frozen=0, dtype="float32")


class TwoWorkers:
    """A replacement for `ServerEndpoint` whose two workers reply in the order of their jobs."""

    share, serialize = staticmethod(np.copy), staticmethod(pickle.dumps)

    def __init__(self, ray, name):
        self.last_seen = {}
        self.inbox = deque(
            (worker, messages.Hello(messages.PROTOCOL, worker, ARCHITECTURE, "", 0))
            for worker in ("first", "second")
        )

    def receive(self, timeout):
        return (*self.inbox.popleft(), time.monotonic())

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
