"""A worker that connects through ray://, and servers that come and go on one cluster."""

import os
import signal
import socket
import subprocess
import sys

import numpy as np
import pytest
import torch

from asgrad.serving.server.run_folder import verify_served_run
from asgrad.serving.server.server_endpoint import ServerEndpoint
from serving.ray_head import CONFINED, make_client_server_command
from serving.test_serve import AVERAGE, WAIT, Point, descend
from support.waiting import wait_until

pytestmark = pytest.mark.slow

PIECE_BYTES = 30_000
SIZE = 50_000
SCRIPT = f"""
import sys, torch, asgrad as ag
from asgrad.serving import pieces as _pieces

_pieces.PIECE_BYTES = {PIECE_BYTES}
model = torch.nn.ParameterDict({{"x": torch.arange({SIZE}.0)}})
optimizer = torch.optim.SGD(model.parameters(), 0.5)
with ag.join(model, optimizer) as worker:
    while not worker.done:
        optimizer.zero_grad()
        (model.x.square().sum() / 2).backward()
        optimizer.step()
print(model.x[-1].item())
"""


@pytest.fixture
def client_address(real_ray):
    """Yield the address of a Ray Client server that is still starting."""
    import ray

    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = make_client_server_command(ray, port)
    process = subprocess.Popen(command, env=real_ray | CONFINED, start_new_session=True)
    yield f"ray://127.0.0.1:{port}"
    os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@pytest.mark.long
@pytest.mark.skipif(sys.platform == "win32", reason="needs process groups")
def test_client_sends_its_model_and_updates_in_pieces(
    start_server, start, client_address, monkeypatch
):
    sizes = []
    enqueue = ServerEndpoint._enqueue

    def record(self, batch):
        sizes.extend(message.payload.nbytes for _, message in batch if hasattr(message, "payload"))
        enqueue(self, batch)

    monkeypatch.setattr(ServerEndpoint, "_enqueue", record)
    server = start_server(AVERAGE, 1.0, workers=1, steps=2)
    variables = {"RAY_ADDRESS": client_address}
    worker = start(sys.executable, "-c", SCRIPT, variables=variables, stdout=subprocess.PIPE)
    expected = np.arange(SIZE) * 0.5**6
    assert float(worker.communicate(timeout=3 * WAIT)[0]) == expected[-1]
    run = server.result(WAIT)
    np.testing.assert_array_equal(run.result.model, expected)
    assert max(sizes) == PIECE_BYTES
    assert sum(sizes) >= 3 * 4 * SIZE  # the initial model and two uncompressed updates
    verify_served_run(run.folder)


@pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")
def test_worker_after_the_end_gets_the_final_model(start_server, error_line):
    import ray

    def serve(steps):
        return start_server(AVERAGE, 1.0, workers=1, steps=steps, resume="auto")

    server = serve(steps=2)
    final = descend(1).x
    np.testing.assert_allclose(server.result(WAIT).result.model, 1 - 0.9**6, rtol=1e-5)
    assert torch.equal(descend(5).x, final)
    assert serve(steps=2).result(WAIT).trace.n_steps == 2  # it finds a finished run
    assert torch.equal(descend(5).x, final)
    assert "has ended, and the model differs" in error_line(lambda: descend(1, model=Point(6)))

    server = serve(steps=3)
    mailbox = {"name": os.environ["ASGRAD_NAME"], "namespace": "asgrad"}
    wait_until(lambda: mailbox in ray.util.list_named_actors(all_namespaces=True))
    descend(1)
    np.testing.assert_allclose(server.result(WAIT).result.model, 1 - 0.9**9, rtol=1e-5)
