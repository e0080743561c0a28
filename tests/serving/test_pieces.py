"""Large messages from a worker's endpoint to the server's, against a mock of Ray."""

import pickle
from unittest.mock import Mock

import numpy as np
import pytest

from asgrad.serving import messages, pieces
from asgrad.serving.server import server_endpoint
from asgrad.serving.worker.worker_endpoint import WorkerEndpoint

pytestmark = pytest.mark.slow

SIZE = 4096


@pytest.fixture
def server_side(monkeypatch):
    monkeypatch.setattr(pieces, "PIECE_BYTES", SIZE)
    monkeypatch.setattr(server_endpoint, "_start_mailbox", Mock())
    monkeypatch.setattr(server_endpoint.ServerEndpoint, "_listen", lambda self: None)
    return server_endpoint.ServerEndpoint(Mock(), "mock", "run")


def make_model(n_values):
    rng = np.random.default_rng(0)
    buffers = {f"small {index}": rng.random(20) for index in range(40)}
    buffers["mask"] = rng.random((100, 90)) < 0.5
    buffers["strided"] = rng.random((50, 60))[::2, ::3]
    buffers["transposed"] = rng.random((50, 60)).T
    buffers["empty"] = np.zeros((0, 3))
    return messages.InitialModel(rng.random(n_values, "float32"), buffers, {}, {"a.json": "{}"})


def list_calls(message):
    mailbox = Mock()
    WorkerEndpoint(Mock(), mailbox, max_idle=60.0).send(message, timeout=None)
    return [call.args[1] for call in mailbox.send.remote.call_args_list]


@pytest.mark.parametrize("n_values", [1, 1024, 1025, 10_000])
def test_initial_model_arrives_whole_and_each_piece_is_a_heartbeat(server_side, n_values):
    model = make_model(n_values)
    received = []
    for call in list_calls(model):
        assert len(pickle.dumps(call)) < SIZE + 500
        server_side.last_seen.clear()
        server_side._enqueue([("worker", call)])
        assert "worker" in server_side.last_seen
        received.append(server_side.receive(0)[1])
    assert {type(message) for message in received[:-1]} == {messages.Heartbeat}
    np.testing.assert_equal(tuple(received[-1]), tuple(model))


def test_pieces_of_a_removed_worker_are_discarded(server_side):
    first, *others = list_calls(make_model(10_000))
    server_side._enqueue([("worker", first)])
    server_side.forget("worker")
    server_side._enqueue([("worker", call) for call in others])
    received = [server_side.receive(0)[1] for _ in range(len(others) + 1)]
    assert {type(message) for message in received} == {messages.Heartbeat}
