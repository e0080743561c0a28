"""A worker's connection to the cluster, against a mock of Ray that opens no socket."""

import asyncio
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from asgrad.errors import AsgradError
from asgrad.serving.messages import Goodbye, Welcome
from asgrad.serving.server.mailbox import Mailbox
from asgrad.serving.worker import worker_endpoint
from asgrad.serving.worker.worker_endpoint import ClusterConnection, Disconnected, WorkerEndpoint
from asgrad.training.workers.ray import connection

pytestmark = pytest.mark.slow

ADDRESS = "ray://mock"
ABORTED = ConnectionAbortedError("Starting Ray client server failed")


@pytest.fixture
def mock_ray(monkeypatch):
    """Return a mock that replaces the `ray` module."""
    ray = Mock(spec=["init", "is_initialized", "shutdown"])
    ray.is_initialized.return_value = False
    ray.exceptions = SimpleNamespace(RayError=ConnectionError)
    monkeypatch.setattr(worker_endpoint, "import_ray", lambda: ray)
    monkeypatch.setattr(connection, "_check_reachable", lambda address: None)
    monkeypatch.setattr(connection, "_users", [])
    return ray


def list_calls(ray):
    return [name for name, _, _ in ray.method_calls if name != "is_initialized"]


@pytest.mark.parametrize("n_aborted", [0, 1, 3])
def test_aborted_connection_is_retried_after_a_shutdown(mock_ray, n_aborted):
    mock_ray.init.side_effect = [ABORTED] * n_aborted + [None]
    cluster = ClusterConnection(ADDRESS)
    assert list_calls(mock_ray) == ["init", "shutdown"] * n_aborted + ["init"]
    assert {call.kwargs["address"] for call in mock_ray.init.call_args_list} == {ADDRESS}
    cluster.close()
    assert mock_ray.shutdown.call_count == n_aborted + 1


def test_fourth_aborted_connection_raises(mock_ray, error_line):
    mock_ray.init.side_effect = ABORTED
    assert str(ABORTED) in error_line(lambda: ClusterConnection(ADDRESS))
    assert mock_ray.init.call_count == 4


def test_port_of_a_starting_head_is_awaited(mock_ray, monkeypatch, error_line):
    refused = AsgradError("no cluster")
    refused.__cause__ = ConnectionRefusedError()
    monkeypatch.setattr(worker_endpoint, "_RETRY_SECONDS", 0.0)
    monkeypatch.setattr(connection, "_check_reachable", Mock(side_effect=[refused, refused, None]))
    ClusterConnection(ADDRESS).close()
    assert list_calls(mock_ray) == ["init", "shutdown"]
    monkeypatch.setattr(worker_endpoint, "_PORT_SECONDS", 0.0)
    monkeypatch.setattr(connection, "_check_reachable", Mock(side_effect=refused))
    assert "no cluster" in error_line(lambda: ClusterConnection(ADDRESS))


def test_other_connection_errors_are_not_retried(mock_ray, error_line):
    mock_ray.init.side_effect = ConnectionError("invalid token")
    assert "invalid token" in error_line(lambda: ClusterConnection(ADDRESS))
    assert list_calls(mock_ray) == ["init"]


def test_rejected_token_is_reported_without_the_tracebacks_of_ray(mock_ray):
    error = ConnectionError("Failed to connect")
    error.__cause__ = RuntimeError("RPC error: InvalidAuthToken")
    mock_ray.init.side_effect = error
    with pytest.raises(AsgradError, match=r"token .* is wrong or missing") as caught:
        ClusterConnection(ADDRESS)
    assert caught.value.__cause__ is None
    assert caught.value.__suppress_context__


def test_worker_belongs_to_the_run_that_admitted_it(mock_ray, error_line):
    cluster, mailbox = ClusterConnection(ADDRESS), Mock()
    mock_ray.is_initialized.return_value = True
    mock_ray.get, mock_ray.get_actor = lambda call, timeout=None: call, Mock(return_value=mailbox)
    mailbox.fetch.remote.return_value = Welcome(*[0] * len(Welcome._fields))

    def find(run_id):
        mailbox.get_run_id.remote.return_value = run_id
        return cluster.find_server("asgrad", timeout=60.0)

    find("stopped before it admitted the worker")
    find("first")._fetch()
    find("first")
    assert "has another run" in error_line(lambda: find("second"))


def test_no_call_after_ray_is_shut_down(mock_ray):
    """Ray would answer such a call by starting a new instance with its default settings."""
    mailbox = Mock()
    endpoint = WorkerEndpoint(mock_ray, mailbox, max_idle=60.0)
    with pytest.raises(Disconnected):
        endpoint.send("update")
    endpoint._listen()
    with pytest.raises(Disconnected):
        endpoint.receive(0)
    assert mailbox.mock_calls == []


@pytest.fixture
def blocked_listener(mock_ray):
    """Yield a connection whose closed endpoint is inside `ray.get`, and an event to end that."""
    cluster, mailbox = ClusterConnection(ADDRESS), Mock()
    entered, release = threading.Event(), threading.Event()

    def get(call, timeout=None):
        if call is mailbox.fetch.remote.return_value:
            entered.set()
            release.wait(60)

    mock_ray.is_initialized.return_value = True
    mock_ray.get, mock_ray.get_actor = get, Mock(return_value=mailbox)
    endpoint = cluster.find_server("asgrad", timeout=60.0)
    endpoint.open("hello")
    assert entered.wait(60)
    endpoint.close()
    yield cluster, release
    release.set()


def test_shutdown_waits_for_a_thread_inside_ray(mock_ray, blocked_listener):
    cluster, release = blocked_listener
    was_released = []
    mock_ray.shutdown.side_effect = lambda: was_released.append(release.is_set())
    threading.Timer(0.2, release.set).start()
    cluster.close()
    assert was_released == [True]


def test_no_shutdown_while_a_thread_stays_inside_ray(mock_ray, blocked_listener, monkeypatch):
    monkeypatch.setattr(worker_endpoint, "THREAD_EXIT_SECONDS", 0.01)
    blocked_listener[0].close()
    mock_ray.shutdown.assert_not_called()


def test_goodbye_ends_the_pending_fetch():
    async def leave():
        mailbox = Mailbox("run")
        fetch = asyncio.create_task(mailbox.fetch("worker", timeout=3600))
        await asyncio.sleep(0)
        await mailbox.send("worker", Goodbye(""))
        return await asyncio.wait_for(fetch, 10), await mailbox.receive(10)

    assert asyncio.run(leave()) == (None, [("worker", Goodbye(""))])


def test_broken_connection_is_reported_by_every_receive(mock_ray):
    endpoint = WorkerEndpoint(mock_ray, Mock(), max_idle=60)
    endpoint._listen()  # ends at once, because Ray is not initialized
    for _ in range(2):
        with pytest.raises(Disconnected):
            endpoint.receive(timeout=0)
