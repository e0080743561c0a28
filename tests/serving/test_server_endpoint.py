"""The server's receiving thread, against a mock of Ray."""

import queue
import socket
from unittest.mock import Mock

import pytest

from asgrad.serving.server import server_endpoint

pytestmark = pytest.mark.slow


def test_no_call_after_ray_is_shut_down(monkeypatch, error_line):
    """Ray would answer such a call by starting a new instance with its default settings."""
    ray, mailbox = Mock(), Mock()
    ray.is_initialized.side_effect = [True, False]
    ray.get.side_effect = [[("worker", "message")]]
    monkeypatch.setattr(server_endpoint, "_start_mailbox", lambda ray, name, run_id: mailbox)
    endpoint = server_endpoint.ServerEndpoint(ray, "mock", "run")
    assert endpoint.receive(60)[:2] == ("worker", "message")
    assert "Ray was shut down" in error_line(lambda: endpoint.receive(60))
    assert mailbox.receive.remote.call_count == 1


def test_loss_of_the_head_is_noticed_while_the_mailbox_answers(monkeypatch, error_line):
    ray, batches = Mock(), queue.SimpleQueue()
    ray.get = lambda call: batches.get()
    monkeypatch.setattr(server_endpoint, "_start_mailbox", lambda ray, name, run_id: Mock())
    monkeypatch.setattr(server_endpoint, "_HEAD_SECONDS", -1.0)
    with socket.create_server(("127.0.0.1", 0)) as head:
        ray.get_runtime_context().gcs_address = f"127.0.0.1:{head.getsockname()[1]}"
        endpoint = server_endpoint.ServerEndpoint(ray, "mock", "run")
        for number in range(2):
            batches.put([("worker", number)])
            assert endpoint.receive(60)[1] == number
            head.accept()[0].close()
    batches.put([])
    assert "lost the connection to Ray" in error_line(lambda: endpoint.receive(60))
