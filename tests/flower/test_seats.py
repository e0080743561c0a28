"""Nodes take workers' places, as they come and go."""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace

import numpy as np
import pytest

pytest.importorskip("flwr")
sys.path.insert(0, os.path.dirname(__file__))
from flwr.app import Array

from asgrad.flower.messages import _to_numpy, to_flower_array
from asgrad.flower.node_ids import NodeSlots
from asgrad.flower.replies import _NodeTiming, read_failure
from asgrad.flower.transport import Heartbeats


def seated(*applications) -> NodeSlots:
    """Two seats; nodes 10, 11, ... have come and asked for one, with their partitions."""
    seats = NodeSlots(2)
    seats.update({10 + place for place in range(len(applications))})
    for place, partition in enumerate(applications):
        seats.request(10 + place, partition)
    seats.assign()
    return seats


def test_nodes_take_the_seats_of_their_partitions():
    """Whoever names none, or one that has no seat, takes what is free."""
    assert seated(1, 0).nodes == [11, 10]
    assert seated(None, None).nodes == [10, 11]
    assert seated(7, 0).nodes == [10, None]  # 11 waits for its own seat


def test_a_node_that_comes_again_is_new():
    """A seat whose node has gone without a word is free for the next."""
    seats = seated(0, 1)
    assert seats.update({11, 20}) == [20]
    seats.request(20, 0)
    assert seats.assign() == [(0, 10)]
    assert seats.update({10, 11, 20}) == [10]


def test_a_node_that_was_started_anew_is_not_kept_waiting():
    """Flower still lists the node that it was; if that is another one, it is there in reserve."""
    seats = seated(0, 1)
    assert seats.update({10, 11, 20}) == [20]
    seats.request(20, 0)
    assert seats.assign(20) == [(0, 10)]
    assert seats.assign() == []
    assert seats.n_waiting == 1
    seats.update({10, 11})
    assert seats.assign() == [(0, 20)]
    assert seats.nodes == [10, 11]


def test_a_node_without_a_seat_waits_for_one():
    """Unless it goes as well."""
    seats = seated(None, None, None)
    assert seats.nodes == [10, 11]
    seats.forget(11)
    seats.nodes[1] = None
    assert seats.assign() == [(1, None)]
    assert seats.nodes == [10, 12]


def test_a_node_that_has_missed_a_heartbeat_gives_way_to_one_that_waits():
    """Which of them it is that was started anew no node has said; seats that are free go first."""
    seats = seated(None, None, None)
    seats.update({10, 11, 12})
    assert seats.assign() == []
    seats.update({10, 11, 12}, silent={11})
    assert seats.assign() == [(1, 11)]
    assert seats.assign() == []  # a silent node waits until it is heard again
    assert seats.n_waiting == 1
    seats.update({11, 12}, silent={12})
    assert seats.assign() == [(0, 10)]
    assert seats.nodes == [11, 12]


def test_a_heartbeat_is_missed_once_an_interval_is_over():
    """Whatever the clock of the SuperLink shows, and however long its answer has taken."""

    def at(asked: float, answered: float, *untils: float) -> dict[int, bool]:
        nodes = [SimpleNamespace(node_id=n, online_until=until, heartbeat_interval=30.0)
                 for n, until in enumerate(untils)]  # fmt: skip
        return heartbeats.missed(nodes, asked, answered)

    heartbeats = Heartbeats()
    assert at(100, 103, 7000.0, 7010.0) == {0: False, 1: False}
    assert at(133, 134, 7000.0, 7030.0) == {0: False, 1: False}  # last seen at 103
    assert at(134, 135, 7000.0, 7030.0) == {0: True, 1: False}
    assert at(136, 137, 7060.0, 7030.0) == {0: False, 1: False}
    unknown = [SimpleNamespace(node_id=0, online_until=0.0, heartbeat_interval=0.0)]
    assert [heartbeats.missed(unknown, now, now) for now in (200, 900)] == [{0: False}] * 2


def test_clocks_that_disagree_are_set_right():
    """A node an hour ahead: its reply was written after it was asked and before it was there."""
    node = _NodeTiming()
    assert node.reply_age(sent=100.0, written=104.0, arrived=105.0) == 1.0  # as far as anybody knows
    ahead = _NodeTiming()
    assert ahead.reply_age(sent=100.0, written=3704.0, arrived=105.0) == 0.0
    # It is 3599 s ahead at least, so that the second was written at 205.
    assert ahead.reply_age(sent=200.0, written=3804.0, arrived=209.0) == pytest.approx(4.0)


def test_a_job_begins_when_the_node_is_free():
    """Its second message waited there from 12 on; the third reply was read before the second."""
    node = _NodeTiming()
    assert node.estimate_start(sent=10.0, ended=30.0, seconds=None) == 10.0
    assert node.estimate_start(sent=12.0, ended=70.0, seconds=None) == 30.0
    assert node.estimate_start(sent=40.0, ended=50.0, seconds=None) == 40.0
    assert node.estimate_start(sent=60.0, ended=100.0, seconds=20.0) == 80.0
    assert node.estimate_start(sent=60.0, ended=110.0, seconds=20.0) == 100.0  # more than can be


def test_an_error_is_said_in_its_last_line():
    """A traceback says most there."""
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
def test_arrays_are_written_and_read_as_flower_does(array):
    """One way with its code, one with ours."""
    for found in (to_flower_array(array).numpy(), _to_numpy(Array(array)), _to_numpy(to_flower_array(array))):
        assert found.dtype == array.dtype
        np.testing.assert_array_equal(found, array)
    assert to_flower_array(array).shape == Array(array).shape
    assert to_flower_array(array).dtype == Array(array).dtype
