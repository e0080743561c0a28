"""Python problems and estimators are called from one thread at a time, unless the user opts in."""

from __future__ import annotations

import sys
import threading
import time

import numpy as np
import pytest

import asgrad as ag

OPTIONS = {"until_time": 6, "evaluations": 3, "seeds": 2, "force": True}


class Watched(ag.Problem):
    """Counts the calls that start during another one."""

    n_workers = 2
    dim = 1
    smoothness = 1.0

    def __init__(self):
        self.lock = threading.Lock()
        self.overlaps = []

    def visit(self, result):
        if self.lock.acquire(blocking=False):
            time.sleep(1e-5)  # lets other threads run
            self.lock.release()
        else:
            self.overlaps.append(None)
        return result

    def gradient(self, x, worker, draw=0, rng=None):
        return self.visit(x - 1)

    def local_gradient(self, x, worker):
        return self.visit(x - 1)

    def loss(self, x):
        return self.visit(np.sum((x - 1) ** 2) / 2)


@pytest.fixture(autouse=True)
def four_cpus(monkeypatch):
    monkeypatch.setattr(sys.modules[ag.replay.__module__], "cpu_count", lambda: 4)


def replay(problem, recipe, folder=None, **options):
    trace = ag.simulate(recipe, "linear", n_workers=2, steps=50)
    ag.replay(trace, problem, [0.1, 0.2], **options)


def compare(problem, recipe, folder):
    ag.compare(problem, "linear", [recipe], out=folder / "run", **OPTIONS)


def sweep(problem, recipe, folder):
    ag.sweep(problem, "linear", [recipe], vary={"window": [0.2, 0.5]}, **OPTIONS)


def advise(problem, recipe, folder):
    ag.advise("linear", problem=problem, target=0.3, until_time=6, stepsizes=[0.5])


def slow(*runs):
    return [pytest.param(run, marks=pytest.mark.slow) for run in runs]


@pytest.mark.parametrize("run", [replay, *slow(compare, sweep, advise)])
def test_calls_of_a_python_problem_never_overlap(run, tmp_path):
    problem = Watched()
    run(problem, "pure", tmp_path)
    assert not problem.overlaps


@pytest.mark.parametrize("run", slow(replay, compare, sweep))
def test_calls_of_an_estimator_never_overlap(run, tmp_path):
    watched = Watched()

    class Mine(ag.Estimator):
        def compute(self, job):
            job.send(watched.visit(job.gradient(job.x)))

    run(ag.problems.Tridiagonal(2, n_workers=2), ("pure", Mine()), tmp_path)
    assert not watched.overlaps


@pytest.mark.parametrize("threads", [None, 2])
def test_user_can_opt_in(threads):
    barrier = threading.Barrier(2, timeout=30)

    class Paired(Watched):
        is_thread_safe = threads is None

        def gradient(self, x, worker, draw=0, rng=None):
            barrier.wait()
            return x - 1

    replay(Paired(), "pure", threads=threads)
    assert not barrier.broken
