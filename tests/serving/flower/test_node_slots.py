"""Worker slots, heartbeats, node timing and array serialization."""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace

import numpy as np
import pytest

pytest.importorskip("flwr")
sys.path.insert(0, os.path.dirname(__file__))
from flwr.app import Array

from asgrad.serving.flower.messages import _to_numpy, to_flower_array
from asgrad.serving.flower.node_slots import NodeSlots
from asgrad.serving.flower.replies import _NodeTiming, read_failure
from asgrad.serving.flower.transport import Heartbeats

pytestmark = pytest.mark.slow


def make_slots(*partitions) -> NodeSlots:
    """Return two slots, requested by nodes 10, 11, ... with the given partitions."""
    slots = NodeSlots(2)
    slots.update({10 + index for index in range(len(partitions))})
    for index, partition in enumerate(partitions):
        slots.request(10 + index, partition)
    slots.assign()
    return slots


def test_nodes_take_slots_of_their_partitions():
    """A node with no partition, or one out of range, takes any free slot."""
    assert make_slots(1, 0).nodes == [11, 10]
    assert make_slots(None, None).nodes == [10, 11]
    assert make_slots(7, 0).nodes == [10, None]  # 11 waits for slot 0


def test_returning_node_counts_as_new():
    slots = make_slots(0, 1)
    assert slots.update({11, 20}) == [20]
    slots.request(20, 0)
    assert slots.assign() == [(0, 10)]
    assert slots.update({10, 11, 20}) == [10]


def test_restarted_node_evicts_listed_holder():
    """The evicted node waits, in case it is a different node after all."""
    slots = make_slots(0, 1)
    assert slots.update({10, 11, 20}) == [20]
    slots.request(20, 0)
    assert slots.assign(20) == [(0, 10)]
    assert slots.assign() == []
    assert slots.n_waiting == 1
    slots.update({10, 11})
    assert slots.assign() == [(0, 20)]
    assert slots.nodes == [10, 11]


def test_extra_node_waits_for_free_slot():
    slots = make_slots(None, None, None)
    assert slots.nodes == [10, 11]
    slots.forget(11)
    slots.nodes[1] = None
    assert slots.assign() == [(1, None)]
    assert slots.nodes == [10, 12]


def test_silent_node_yields_to_waiting_node():
    slots = make_slots(None, None, None)
    slots.update({10, 11, 12})
    assert slots.assign() == []
    slots.update({10, 11, 12}, silent={11})
    assert slots.assign() == [(1, 11)]
    assert slots.assign() == []  # a silent node waits for its next heartbeat
    assert slots.n_waiting == 1
    slots.update({11, 12}, silent={12})
    assert slots.assign() == [(0, 10)]
    assert slots.nodes == [11, 12]


def test_heartbeat_is_missed_after_one_interval():
    """This is independent of the SuperLink's clock and response time."""

    def at(requested: float, answered: float, *untils: float) -> dict[int, bool]:
        nodes = [SimpleNamespace(node_id=n, online_until=until, heartbeat_interval=30.0)
                 for n, until in enumerate(untils)]  # fmt: skip
        return heartbeats.find_missed(nodes, requested, answered)

    heartbeats = Heartbeats()
    assert at(100, 103, 7000.0, 7010.0) == {0: False, 1: False}
    assert at(133, 134, 7000.0, 7030.0) == {0: False, 1: False}  # last seen at 103
    assert at(134, 135, 7000.0, 7030.0) == {0: True, 1: False}
    assert at(136, 137, 7060.0, 7030.0) == {0: False, 1: False}
    unknown = [SimpleNamespace(node_id=0, online_until=0.0, heartbeat_interval=0.0)]
    assert [heartbeats.find_missed(unknown, now, now) for now in (200, 900)] == [{0: False}] * 2


def test_clock_offset_is_corrected():
    """The second node's clock is an hour ahead."""
    node = _NodeTiming()
    # the clocks appear to agree
    assert node.reply_age(sent=100.0, written=104.0, arrived=105.0) == 1.0
    ahead = _NodeTiming()
    assert ahead.reply_age(sent=100.0, written=3704.0, arrived=105.0) == 0.0
    # The offset is at least 3599 s, so the second reply was created at 205.
    assert ahead.reply_age(sent=200.0, written=3804.0, arrived=209.0) == pytest.approx(4.0)


def test_job_starts_when_node_is_free():
    """The second message is queued from t = 12. The third reply overtakes the second."""
    node = _NodeTiming()
    assert node.estimate_start(sent=10.0, ended=30.0, seconds=None) == 10.0
    assert node.estimate_start(sent=12.0, ended=70.0, seconds=None) == 30.0
    assert node.estimate_start(sent=40.0, ended=50.0, seconds=None) == 40.0
    assert node.estimate_start(sent=60.0, ended=100.0, seconds=20.0) == 80.0
    assert node.estimate_start(sent=60.0, ended=110.0, seconds=20.0) == 100.0  # clamped


def test_failure_uses_last_traceback_line():
    error = SimpleNamespace(code=2, reason="Traceback\n  line 1\nValueError: no data.\n")
    reply = SimpleNamespace(has_error=lambda: True, error=error)
    assert read_failure(reply) == ("error 2: ValueError: no data", 2)
    assert read_failure("gone") == ("gone", 0)
    assert read_failure(SimpleNamespace(has_error=lambda: False)) is None


@pytest.mark.parametrize(
    "array",
    [
        np.arange(6, dtype="float32").reshape(2, 3),
        np.asfortranarray(np.arange(6.0).reshape(2, 3)),
        np.array(3),
        np.zeros((0, 2), ">f8"),
    ],
    ids=["float32", "fortran", "scalar", "empty"],
)
def test_array_serialization_matches_flower(array):
    for result in (
        to_flower_array(array).numpy(),
        _to_numpy(Array(array)),
        _to_numpy(to_flower_array(array)),
    ):
        assert result.dtype == array.dtype
        np.testing.assert_array_equal(result, array)
    assert to_flower_array(array).shape == Array(array).shape
    assert to_flower_array(array).dtype == Array(array).dtype
