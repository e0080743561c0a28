"""Job timeouts of the Flower session, on a clock that the test advances."""

from __future__ import annotations

import os
import sys
import threading

import numpy as np
import pytest

import asgrad as ag
from asgrad.serving.flower import transport
from asgrad.serving.flower.options import SuperNodes
from asgrad.training.workers.base import Job, RunContext
from asgrad.training.workers.virtual_session import VirtualClock
from support.waiting import wait_until

pytest.importorskip("flwr")
sys.path.insert(0, os.path.dirname(__file__))
from fake_grid import FakeGrid
from flwr.app import Message, RecordDict

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("reason", ["no reply in time", "no response from Flower"])
def test_timeout_doubles_after_each_miss(reason):
    grid, clock = FakeGrid(), VirtualClock(0.0)
    grid.nodes[grid.add(app=None)].inbox.put(None)  # the node stays online but reads no messages
    problem = ag.problems.Remote({"w": np.zeros(2)}, n_workers=1)
    context = RunContext(problem, 0, "float64", 0, clock, lambda events: False, threading.Event())
    session = SuperNodes(grid, asks_partition=False, first_deadline=100.0).open(context)
    timeouts, messages = [], set()
    try:
        for draw in range(3):
            job = Job(draw, 0, 0, draw, clock.time)
            assert session.submit(job, np.zeros((2, 1)))
            (message_id,) = wait_until(lambda: set(grid.sent) - messages)
            messages.add(message_id)
            timeouts.append(grid.sent[message_id].metadata.ttl)
            if reason == "no reply in time":
                grid.sent[message_id].metadata.created_at -= 10_000.0
            else:
                clock.time += 10_000.0
            (arrival,) = wait_until(lambda: session.wait(0.0))
            assert arrival.failure == f"worker 0, draw {draw}: {reason}"
    finally:
        session.close()
    assert timeouts == [100.0, 200.0, 400.0]


@pytest.mark.parametrize("reason", [transport.EXPIRED, transport.DISCONNECTED])
@pytest.mark.parametrize("has_replied", [False, True])
def test_polling_ends_without_losing_a_reply_that_has_arrived(reason, has_replied, monkeypatch):
    monkeypatch.setattr(transport, "_NODE_POLL_INTERVAL", 0.01)
    grid, lists, results, may_poll = FakeGrid(), [], [], threading.Event()
    node = grid.add(app=None, partition=0)
    if not has_replied:
        grid.nodes[node].inbox.put(None)
    link = transport.GridTransport(grid, lambda: may_poll.wait() / 100, lists.append, print)
    try:
        wait_until(lambda: lists)
        message = Message(RecordDict(), node, "query")
        link.send(lambda: message, results.append)
        wait_until(lambda: link._pending and len(grid.replies) == has_replied)
        if reason == transport.EXPIRED:
            message.metadata.created_at -= message.metadata.ttl
        else:
            grid.kill(node)
            wait_until(lambda: not lists[-1])
        may_poll.set()
        (result,) = wait_until(lambda: results)
        assert result.has_content() if has_replied else result == reason
        pulls, n_lists = [], len(lists)
        grid.pull_messages = pulls.append
        wait_until(lambda: len(lists) > n_lists + 5)
        assert not pulls
    finally:
        may_poll.set()
        link.close()
