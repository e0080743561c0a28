"""Tests of comparisons and sweeps on a fake Ray cluster that grows while they run."""

import os
import sys
import threading
from types import SimpleNamespace

import pytest

import asgrad as ag
from asgrad.experiments.comparison.running import backends

sys.path.insert(0, os.path.dirname(__file__))
from fake_ray import FakeRay

pytestmark = pytest.mark.slow

OPTIONS = {"until_time": 5, "seeds": 1, "max_grid_extensions": 0, "metric": "loss", "force": True}


class Bowl(ag.Problem):
    dim, n_workers, smoothness, evaluates_gradient = 1, 2, 1.0, False

    def gradient(self, x, worker, draw, rng):
        return x - 1

    def loss(self, x):
        return 0.5 * float((x[0] - 1) ** 2)


class GrowingRay(FakeRay):
    """Has no CPUs until two tasks wait, and then four. Tasks run once eight are submitted."""

    __hash__, __eq__ = object.__hash__, object.__eq__

    def __init__(self):
        super().__init__()
        self.capacity = 0
        self.n_open, self.peaks = 0, {}
        self.is_full = threading.Event()

    def remote(self, **options):
        def decorate(function):
            return SimpleNamespace(remote=lambda *arguments: self.submit(function, arguments))

        return decorate

    def submit(self, function, arguments):
        with self._lock:
            self.n_open += 1
            self.peaks[self.capacity] = max(self.peaks.get(self.capacity, 0), self.n_open)
            if self.n_open == 2:
                self.capacity = 4
            if self.n_open == 8:
                self.is_full.set()
        return lambda: function(*self.resolved(arguments))

    def get(self, task, timeout):
        self.is_full.wait(20)
        self.is_full.set()
        with self._lock:
            self.n_open -= 1
            return task()


def compare(**options):
    stepsizes = [0.01 * k for k in range(1, 13)]
    return [ag.compare(Bowl(), "linear", "pure", stepsizes=stepsizes, **OPTIONS, **options)]


def sweep(**options):
    """Each point has a single task, so further points must start when the cluster grows."""
    vary = {"copy": list(range(10))}
    options |= {"vary": vary, "stepsizes": [0.1], "progress": False, **OPTIONS}
    result = ag.sweep(lambda copy: Bowl(), "linear", "pure", **options)
    return [point.comparison for point in result.points]


@pytest.mark.parametrize("run", [compare, sweep])
def test_number_of_tasks_follows_the_cluster(run, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", ray := GrowingRay())
    monkeypatch.setattr(backends, "CAPACITY_POLL_SECONDS", 0.01)
    ray.init()
    with pytest.warns(UserWarning, match="no CPUs"):
        remote = run(on="ray")
    assert ray.peaks == {0: 2, 4: 8}
    assert [repr(item.cells) for item in remote] == [repr(item.cells) for item in run()]
