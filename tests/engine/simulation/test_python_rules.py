"""The compiled event loop returns to Python for each decision of a Python method."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.simulation import simulator


class Restarting(ag.Method):
    """Uses a timer and every argument of an event, and logs the arrivals."""

    def n_alarms(self, n_workers):
        return 1

    def start(self, server):
        self.log = []
        server.set_alarm(0, 3.0)
        for worker in range(server.n_workers):
            server.assign(worker)

    def alarm(self, server, alarm):
        server.restart(int(server.rng.integers(server.n_workers)))
        server.set_alarm(0, 2 + server.now % 3)

    def arrive(self, server, worker, read_step):
        self.log.append((worker, read_step, server.step, server.now, server.job_time))
        server.apply(1 / (1 + server.step - read_step))
        server.take_step()
        server.assign(worker, work=1 + server.step % 2)


def test_events_of_a_worked_run():
    """A gradient takes 1 s and 2 s, and the second job of worker 0 has two gradients."""
    method = Restarting()
    ag.simulate(method, "linear", n_workers=2, steps=3)
    assert method.log == [(0, 0, 0, 1, 1), (1, 0, 1, 2, 2), (0, 1, 2, 3, 2)]


@pytest.mark.parametrize(
    "times",
    [
        "linear",
        "exponential+outages:uptime=30",
        "log-normal+links:latency=0.3",
        "exponential+links:latency=0.1,server_bandwidth=1000,size=200+outages:uptime=30",
    ],
)
def test_trace_is_the_same_if_python_calls_the_times(monkeypatch, times):
    def list_columns():
        trace = ag.simulate(Restarting(), times, n_workers=5, until_time=600)
        return [trace.step_times, *trace.jobs, *trace.contributions, *trace.absences]

    actual = list_columns()
    monkeypatch.setattr(simulator, "is_builtin", lambda kernel: False)
    np.testing.assert_equal(actual, list_columns())
