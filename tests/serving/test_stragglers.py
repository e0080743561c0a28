"""How much the updates of a straggler count after a faster worker's loop has ended."""

import json
from types import SimpleNamespace

import pytest

from asgrad.methods import TimedRounds
from asgrad.serving._server.run_folder import WorkerStatistics
from asgrad.serving._server.stragglers import Stragglers


class Run:
    """Workers that join, train and leave, as the server reports them."""

    def __init__(self, n_workers=2, weights="share"):
        self.lines, self.method = [], TimedRounds(weights=weights)
        statistics = [WorkerStatistics() for _ in range(4)]
        self.members = SimpleNamespace(statistics=statistics, by_slot={}, log=self.lines.append)
        self.stragglers = Stragglers(self.method, self.members)
        for slot in range(n_workers):
            self.join(slot)

    def join(self, slot):
        self.members.by_slot[slot] = SimpleNamespace(slot=slot)
        self.stragglers.record_admission(self.members.by_slot[slot])

    def end(self, slot):
        self.stragglers.record_end_of_loop(self.members.by_slot[slot])
        del self.members.by_slot[slot]

    def train(self, slot, n_steps):
        """Return the factor of each step."""
        factors = []
        for _ in range(n_steps):
            factors.append(self.stragglers.get_factor())
            self.stragglers.count(1)
            self.members.statistics[slot].steps += 1
        return factors

    def race(self, n_steps):
        """Let worker 0 take `n_steps` at four times the speed of worker 1, and end its loop."""
        self.train(0, n_steps)
        self.train(1, n_steps // 4)
        self.end(0)
        return self


@pytest.mark.parametrize("n_steps", [400, 4000])
@pytest.mark.parametrize("weights", ["share", "workers"])
def test_tail_on_other_data_weighs_a_few_steps_however_long_it_is(n_steps, weights):
    run = Run(weights=weights).race(n_steps)
    run.members.statistics[1].data_differ = weights == "share"
    assert 2 < sum(run.train(1, 2 * n_steps)) < 4
    assert ["mostly discarded" in line for line in run.lines] == [True]


def test_tail_on_equal_data_keeps_its_share_until_it_has_caught_up():
    run = Run().race(400)
    assert run.train(1, 301) == pytest.approx([0.2] * 300 + [1])
    assert not run.lines


def test_hand_over_does_not_count_the_time_that_the_first_worker_was_alone():
    run = Run(1)
    run.train(0, 100_000)
    run.join(1)
    factors = run.race(400).train(1, 400)
    assert factors[0] == pytest.approx(1 / 6, rel=0.01)  # rates of 1/5 and about 1
    assert factors[-1] == 1


@pytest.mark.parametrize("is_resumed", [False, True])
def test_straggler_stays_faded_after_a_restart(is_resumed):
    run = Run(weights="workers").race(400)
    run.train(1, 200)
    del run.members.by_slot[1]
    if is_resumed:
        state = json.loads(json.dumps(run.stragglers.state()))
        run.stragglers = Stragglers(run.method, run.members)
        run.stragglers.restore(state)
    run.join(0)
    assert sum(run.train(0, 100)) < 1e-3
    run.join(1)
    assert run.train(0, 2) == [1, 1]


def test_worker_that_joins_after_all_loops_have_ended_counts_in_full():
    run = Run(weights="workers").race(400)
    run.end(1)
    run.join(0)
    assert run.train(0, 2) == [1, 1]


def test_majority_trains_on():
    run = Run(4, "workers")
    for slot in range(4):
        run.train(slot, 100)
    run.end(0)
    assert set(run.train(1, 1000)) == {0.75}


def test_other_recipes_are_not_scaled():
    assert set(Run(weights="samples").race(400).train(1, 300)) == {1}
