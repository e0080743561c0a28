"""The real server and workers in threads, connected by queues instead of Ray."""

import copy
import pickle
import queue
import secrets
import threading
import time
from collections import defaultdict
from types import SimpleNamespace

import numpy as np

from asgrad.serving import messages
from asgrad.serving.server import server
from support.waiting import wait_for

WAIT = 60


class ServerSide:
    """Replaces `ServerEndpoint`, and the `ClusterConnection` of every worker."""

    share, serialize = staticmethod(np.copy), staticmethod(pickle.dumps)
    ray = SimpleNamespace(cloudpickle=pickle)

    def __init__(self):
        self.last_seen, self.inbox, self.outboxes = {}, queue.Queue(), defaultdict(queue.Queue)
        self.lock, self._posted = threading.Lock(), []

    def receive(self, timeout):
        """Deliver the posted messages together, so that no job races the final model."""
        with self.lock:
            while self._posted:
                connection_id, message = self._posted.pop(0)
                self.outboxes[connection_id].put(message)
        try:
            return (*self.inbox.get(timeout=timeout), time.monotonic())
        except queue.Empty:
            return None

    def post(self, connection_id, message):
        self._posted.append((connection_id, copy.deepcopy(message)))
        if (
            isinstance(message, messages.Assignment)
            and message.is_final
            and not message.status.is_leader
        ):
            self.inbox.put((connection_id, messages.Goodbye("")))

    def serialize_code(self, what, value):
        return pickle.dumps(value)

    def find_server(self, name, timeout):
        return WorkerSide(self)

    def forget(self, connection_id):
        pass

    def close(self):
        pass


class WorkerSide:
    """Replaces `WorkerEndpoint`."""

    def __init__(self, server_side):
        self.connection_id, self._lock = secrets.token_hex(8), server_side.lock
        self._outbox, self._inbox = server_side.inbox, server_side.outboxes[self.connection_id]

    @property
    def has_message(self):
        with self._lock:
            return not self._inbox.empty()

    def send(self, message, timeout=None):
        self._outbox.put((self.connection_id, copy.deepcopy(message)))

    open = send

    def receive(self, timeout=None):
        message = wait_for(self._inbox.get, WAIT)
        is_job = isinstance(message, messages.Assignment)
        return message._replace(received_at=time.monotonic()) if is_job else message

    def close(self, reason=""):
        self.send(messages.Goodbye(reason))


def start(monkeypatch, threads, folder, recipe="sync+local-steps:n=3", resume=False, **settings):
    """Start a server that averages the workers' models, and return a function for its result."""
    side = ServerSide()
    monkeypatch.setattr(server, "ServerEndpoint", lambda *_: side)
    monkeypatch.setattr(
        "asgrad.serving.worker.job_exchange.ClusterConnection", lambda address: side
    )
    monkeypatch.setattr("asgrad.serving.server.results.write_served_page", lambda *_: None)
    options = server.UnsavedOptions(evaluate=settings.pop("evaluate", None), quiet=True)

    def serve():
        overrides = {"stepsize": 1.0, "workers": 1} | settings
        with server.open_server(folder, recipe, overrides, resume, options) as run_server:
            return run_server.run(None, "in-process")

    future = threads.submit(serve)
    return lambda: future.result(WAIT)
