"""A method that a user writes in Python."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag
from asgrad.kernels import compiled
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.methods.decisions import apply, assign, take_step


class Anyone(ag.Method):
    """Whoever is drawn gets the next job."""

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()
        server.assign(int(server.rng.integers(server.n_workers)))


def test_random_choices_follow_from_the_seed_in_every_run_of_one_object():
    method = Anyone()
    one, two, other = (
        ag.simulate(method, "linear", n_workers=4, steps=60, seed=seed).jobs.worker
        for seed in (5, 5, 6)
    )
    np.testing.assert_array_equal(one, two)
    assert (one[:60] != other[:60]).any()


def test_what_is_compiled_has_nothing_that_only_a_method_in_python_has():
    """Two classes with one base: nothing is inherited only to be refused."""
    compiled = ag.methods.Pure()
    assert isinstance(compiled, ag.methods.AnyMethod)
    assert isinstance(Anyone(), ag.methods.AnyMethod)
    assert not isinstance(compiled, ag.Method)
    assert not hasattr(compiled, "arrive")
    assert not hasattr(ag.times.Poisson(), "seconds")
    assert ag.times.FromTable().seconds == "seconds"  # a column


class Clocked(ag.Method):
    """Gather what arrives; every second a step, if something did."""

    def n_alarms(self, n_workers):
        return 1

    def start(self, server):
        self.gathered = 0
        server.set_alarm(0, 1.0)
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        self.gathered += 1
        server.apply()
        server.assign(worker)
        if server.now < 7.0:
            server.set_alarm(0, np.floor(server.now) + 1.0 - server.now)

    def alarm(self, server, alarm):
        if self.gathered:
            server.take_step()
            self.gathered = 0


def test_an_alarm_at_which_nothing_is_said_passes():
    """One worker of 2.5 s: arrivals at 2.5, 5, 7.5; alarms at 1, in vain, at 3, and at 6."""
    trace = ag.simulate(Clocked(), ag.times.Fixed(2.5), n_workers=1, jobs=3)
    assert trace.step_times.tolist() == [3.0, 6.0]
    problem = ag.problems.Quadratic(np.ones(2), n_workers=1)
    run = ag.train(problem, Clocked(), 0.1, workers=ag.Virtual(ag.times.Fixed(2.5)), jobs=3)
    assert run.trace.equals(trace)


@pytest.mark.parametrize(
    ("name", "written", "said"),
    [
        ("arrive", lambda self, server, worker: 0, "(server, worker, read_step)"),
        ("start", lambda self: 0, "(server)"),
        ("alarm", lambda self, server: 0, "(server, alarm)"),
        ("n_alarms", lambda self: 1, "(n_workers)"),
        ("n_entries", lambda self: 1, "(n_workers)"),
    ],
)
def test_a_method_that_does_not_take_what_it_is_given_is_refused(refused, name, written, said):
    method = type("Mine", (Anyone,), {name: written})()
    text = refused(lambda: ag.simulate(method, "linear", n_workers=2, steps=5))
    assert text.startswith(f"Mine: {name} must take the parameters {said}, got (")


class Beginning(Anyone):
    """Remember who is there."""

    def start(self, server):
        self.n = server.n_workers
        super().start(server)


class Counting(Anyone):
    """Count arrivals."""

    def arrive(self, server, worker, read_step):
        self.n = 1
        super().arrive(server, worker, read_step)


@pytest.mark.parametrize("kind", [Beginning, Counting])
def test_a_method_that_remembers_may_be_a_dataclass_but_no_frozen_one(kind, refused):
    fine, frozen = (dataclass(frozen=frozen)(type("Mine", (kind,), {})) for frozen in (False, True))
    assert ag.simulate(fine(), "linear", n_workers=2, steps=5).n_steps == 5
    text = refused(lambda: ag.simulate(frozen(), "linear", n_workers=2, steps=5))
    assert text == (
        "Mine: a method that sets attributes must not be frozen: cannot assign to field 'n'; write "
        "@dataclass without frozen=True."
    )


@compiled(RULE)
def counts_by_worker(state, worker, read_step, step, out):
    """Step with every gradient, and count them."""
    state[1 + worker] += 1
    apply(out, 1.0)
    take_step(out)
    assign(out, worker)


@dataclass(frozen=True)
class Counting(CompiledMethod):
    """With room for so many numbers."""

    size: int

    def begin(self, n_workers, seed):
        """As it says."""
        return MethodInit(np.zeros(self.size, np.int64), np.arange(n_workers), counts_by_worker, 0)


def test_a_compiled_rule_that_goes_beyond_its_state_is_refused(refused):
    """By its line; compiled code would change what is not its own, or end the process."""
    for run in (
        lambda: ag.simulate(Counting(4), "linear", n_workers=4, steps=9),
        lambda: ag.train(ag.problems.Tridiagonal(3, n_workers=4), Counting(4), 0.1, steps=9),
    ):
        said = refused(run)
        assert "state[1 + worker] += 1" in said
        assert said.endswith("begin() returned a state of 4 numbers.")
    assert ag.simulate(Counting(5), "linear", n_workers=4, steps=9).summary.n_steps == 9


class Gathering(ag.Method):
    """A step with every third gradient, counted from where the object was made."""

    def __init__(self, size=3, told=None):
        self.size, self.n, self.told = size, 0, told

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        server.apply()
        self.n += 1
        if self.n % self.size == 0:
            server.take_step()
        server.assign(worker)


def test_what_a_run_has_set_in_a_method_is_seen_and_does_not_change_the_next():
    """But what somebody sets between two runs does; and what others have too stays the same."""
    told = {}
    method = Gathering(told=told)
    played = [ag.simulate(method, "linear", n_workers=3, jobs=10) for _ in range(2)]
    assert played[0].equals(played[1])
    assert method.n == 10
    assert method.told is told
    method.size = 2
    again = ag.simulate(method, "linear", n_workers=3, jobs=10)
    assert again.equals(ag.simulate(Gathering(2), "linear", n_workers=3, jobs=10))
