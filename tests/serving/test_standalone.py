"""A script that calls `join` also trains without a server."""

from unittest.mock import Mock

import pytest
import torch

import asgrad as ag
from asgrad.serving.worker import worker_endpoint
from serving.test_budget import make_loop

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("value", "total_steps", "expected"),
    [("1", 49, 49), ("steps=5", None, 5), ("steps=5", 7, 5), ("steps=9", 7, 7)],
)
def test_nearest_limit_ends_the_loop(monkeypatch, value, total_steps, expected):
    monkeypatch.setenv("ASGRAD_STANDALONE", value)
    model, optimizer, step = make_loop()
    generator = torch.get_rng_state()
    progress = []
    with ag.join(model, optimizer, total_steps=total_steps) as worker:
        while not worker.done:
            progress.append(worker.progress)
            step()
            worker.log(loss=1.0)
    assert progress == [k / expected for k in range(expected)]
    assert (model.weight.item(), worker.index, worker.is_leader) == (expected, 0, True)
    assert torch.equal(torch.get_rng_state(), generator)


def test_schedule_supplies_a_missing_budget(monkeypatch):
    monkeypatch.setenv("ASGRAD_STANDALONE", "1")
    model, optimizer, step = make_loop()
    with ag.join(model, optimizer) as worker:
        worker.follow(lambda k: 4 - k, 4)
        while not worker.done:
            step()
    assert model.weight.item() == 4 + 3 + 2 + 1


def test_wait_ends_a_run_without_a_budget(monkeypatch):
    monkeypatch.setenv("ASGRAD_STANDALONE", "1")
    model, optimizer, step = make_loop()
    with ag.join(model, optimizer) as worker:
        step()
        assert not worker.done
        worker.wait()
        assert worker.done


@pytest.mark.parametrize("value", ["yes", "200", "steps=0"])
def test_other_values_are_rejected(monkeypatch, value):
    monkeypatch.setenv("ASGRAD_STANDALONE", value)
    with pytest.raises(ag.AsgradError, match="must be 0, 1 or steps=N"):
        ag.join(make_loop()[0])


@pytest.mark.parametrize("address", ["auto", "127.0.0.1:1"])
def test_missing_server_names_the_variable(monkeypatch, address):
    monkeypatch.setattr(worker_endpoint, "import_ray", Mock())
    monkeypatch.setattr(worker_endpoint, "connect", Mock(side_effect=ag.AsgradError("No cluster.")))
    with pytest.raises(ag.AsgradError, match="ASGRAD_STANDALONE=1") as raised:
        ag.join(make_loop()[0], address=address).__enter__()
    assert raised.value.__cause__ is None
