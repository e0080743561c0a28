"""A worker's view of the server's clock, and its limit on the cost of exchanges."""

import math

import pytest

from asgrad.serving.worker.pacing import Pacer

pytestmark = pytest.mark.slow


def test_offset_follows_the_fastest_message_and_a_drifting_clock():
    pacer = Pacer()
    for sent, transfer in ((0, 0.5), (1, 0.01), (2, 0.9)):
        pacer.observe(sent, 100 + sent + transfer)
    assert pacer.offset == pytest.approx(100.01, abs=0.005)
    for sent in range(3, 10_000):
        pacer.observe(sent, 100.01 + 1.0001 * sent)
    assert pacer.offset == pytest.approx(101.01, abs=0.005)


def test_exchanges_take_a_tenth_of_the_time_but_one_slow_exchange_is_ignored():
    pacer, shortest = Pacer(), []
    for pacer.cost in (30.0, 0.1, 0.1, 0.1):
        pacer.end_exchange()
        shortest.append(pacer.get_shortest_job(max_stretch=math.inf))
    assert shortest == pytest.approx([0, 0.9, 0.9, 0.9])
    assert pacer.get_shortest_job(max_stretch=0.0) == pytest.approx(0.1)
    assert pacer.get_shortest_job(max_stretch=0.4) == pytest.approx(0.4)
