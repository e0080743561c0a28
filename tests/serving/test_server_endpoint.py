"""The server's receiving thread, against a mock of Ray."""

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
