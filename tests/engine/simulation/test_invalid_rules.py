"""Invalid user-defined compiled rules raise a one-line error before any memory is accessed."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradError
from asgrad.kernels import compiled
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.methods.decisions import apply, assign, drop, hold, set_alarm, take_step

pytestmark = pytest.mark.slow


@compiled(RULE)
def rule(state, worker, read_step, step, out):
    """Make the invalid decision that state[0] selects."""
    kind = state[0]
    if kind == 0:
        hold(out, 0)
    elif kind == 1:
        apply(out, 1.0)
        assign(out, worker + 1)
    elif kind == 2:
        take_step(out)
    elif kind == 3:
        apply(out, 1.0)
        set_alarm(out, 0, 1.0)
    elif kind == 4:
        apply(out, 1.0)
        drop(out)
    elif kind == 5:
        apply(out, 1.0)
    elif kind == 6:
        apply(out, np.nan)
    elif kind == 7:
        apply(out, 1.0)
        assign(out, worker, state[1])
    elif kind == 8:
        apply(out, 1.0)
        set_alarm(out, 0, -5.0)
    assign(out, max(worker, 0))


class Wrong(CompiledMethod):
    name = "wrong"

    def __init__(self, kind):
        self.kind = kind

    def begin(self, n_workers, seed):
        alarms = np.array([0.5]) if self.kind == 5 else np.empty(0)
        alarms = np.array([np.inf]) if self.kind == 8 else alarms
        return MethodInit(np.append(self.kind, 0), np.arange(n_workers), rule, 0, alarms=alarms)


@pytest.mark.parametrize(
    ("kind", "spec"),
    [
        (0, "Wrong: an entry must be declared in MethodInit, which declares none, got 0."),
        (1, r"Wrong: a worker must be in \[0, 1\], got 2."),
        (2, "Wrong: exactly one of apply, hold and drop must be called for each arrival."),
        (3, "Wrong: an alarm must be declared in MethodInit, which declares none, got 0."),
        (4, "Wrong: exactly one of apply, hold and drop must be called for each arrival."),
        (5, "Wrong: an alarm has no gradient, so apply, hold and drop must not be called."),
        (6, "Wrong: a weight must be finite, got nan."),
        ((7, 65537), r"Wrong: a job's work must be an integer in \[0, 32767\], got 65537."),
        ((7, -1), r"Wrong: a job's work must be an integer in \[0, 32767\], got -1."),
        (8, "Wrong: an alarm's seconds must be >= 0, got -5."),
    ],
)
def test_invalid_decision_is_rejected(kind, spec):
    with pytest.raises(AsgradError, match=spec):
        ag.simulate(Wrong(kind), "linear", n_workers=2, steps=5)
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    with pytest.raises(AsgradError, match=spec):
        ag.train(problem, Wrong(kind), 0.1, workers=ag.Virtual("linear"), steps=5)


class Ticking(ag.Method):
    """Assigns jobs only on alarms, so all workers are idle in between."""

    name = "ticking"

    def n_alarms(self, n_workers):
        return 1

    def start(self, server):
        server.set_alarm(0, 2.0)

    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()

    def alarm(self, server, alarm):
        for worker in range(server.n_workers):
            server.assign(worker)
        server.set_alarm(0, 3.0)


def test_workers_may_idle_until_an_alarm():
    """Alarms at 2, 5, 8; workers of 1 and 2 s: steps at 3, 4, 6, 7, live as in simulation."""
    trace = ag.simulate(Ticking(), "linear", n_workers=2, until_time=7.5)
    assert trace.step_times.tolist() == [3, 4, 6, 7]
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    run = ag.train(problem, Ticking(), 0.1, workers=ag.Virtual("linear"), until_time=7.5)
    assert run.trace.step_times.tolist() == [3, 4, 6, 7]


class CustomInit(CompiledMethod):
    """Returns a MethodInit with the given fields replaced."""

    name = "opened"

    def __init__(self, **spec):
        self.spec = spec

    def begin(self, n_workers, seed):
        if "opening" in self.spec:
            return self.spec["opening"]
        init = MethodInit(np.array([5]), np.arange(n_workers), rule, 0)
        return init._replace(**self.spec)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"opening": None}, "begin() must return a MethodInit, got None."),
        ({"rule": None}, "MethodInit.rule must be a function, got None."),
        ({"state": 3}, "MethodInit.state must be a 1-D array of integers, got 3."),
        ({"state": [0.5]}, "MethodInit.state must be a 1-D array of integers, got [0.5]."),
        ({"workers": [[0]]}, "MethodInit.workers must be a 1-D array of integers, got [[0]]."),
        ({"workers": [0, 2]}, "MethodInit.workers must be in [0, 1], got 2."),
        ({"n_entries": 1.0}, "MethodInit.n_entries must be an integer, got 1.0."),
        ({"work": -1}, "MethodInit.work must be an integer >= 0, got -1."),
        ({"alarms": ["soon"]}, "MethodInit.alarms must be a 1-D array of numbers, got ['soon']."),
        ({"alarms": [np.nan]}, "MethodInit.alarms must be >= 0, got nan."),
    ],
)
def test_invalid_method_init_is_rejected(error_line, spec, message):
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    for run in (
        lambda: ag.simulate(CustomInit(**spec), "linear", n_workers=2, steps=5),
        lambda: ag.train(problem, CustomInit(**spec), 0.1, workers=ag.Virtual("linear"), steps=5),
    ):
        assert error_line(run) == f"CustomInit: {message}"


def test_method_init_accepts_lists():
    trace = ag.simulate(
        CustomInit(state=[5], workers=[0, 1], alarms=[np.inf]), "linear", n_workers=2, jobs=4
    )
    assert trace.summary.n_computed == 4


@compiled(RULE)
def allocating(state, worker, read_step, step, out):
    """Make an array."""
    apply(out, np.ones(1)[0])


def test_uncompilable_rule_is_rejected(error_line, monkeypatch):
    """`train` and `simulate` raise the same error."""
    init = MethodInit(np.zeros(1, np.int64), np.arange(2), allocating, 0)
    monkeypatch.setattr(Wrong, "begin", lambda *_: init)
    problem = ag.problems.Tridiagonal(3, n_workers=2)
    text = error_line(lambda: ag.train(problem, Wrong(0), 0.1, steps=1))
    assert text.startswith("allocating: a kernel must take 5 arguments (no self), compile")
    assert text == error_line(lambda: ag.simulate(Wrong(0), "linear", n_workers=2, steps=1))
