"""How much the updates of a straggler count after a faster worker's loop has ended."""

import json
import random
import time
from dataclasses import asdict
from functools import partial

import pytest

import asgrad as ag
from asgrad._base.migrations.checkpoints import _complete_served_state
from asgrad.methods import TimedRounds
from asgrad.serving.server.membership import Member, Membership
from asgrad.serving.server.run_folder import WorkerStatistics
from asgrad.serving.server.stragglers import Stragglers

pytestmark = pytest.mark.slow


class Run:
    """Workers that join, train and leave, as the server reports them."""

    def __init__(self, n_workers=2, weights="share"):
        self.lines, self.method = [], TimedRounds(weights=weights)
        self.members = Membership(None, 1.0, self.lines.append)
        self.members.statistics = [WorkerStatistics() for _ in range(6)]
        self.stragglers = Stragglers(self.method, self.members)
        for slot in range(n_workers):
            self.join(slot)

    def join(self, slot, name="", rank=-1):
        self.members.by_slot[slot] = Member("", name, None, 1.0, slot, rank=rank)
        self.stragglers.record_admission(self.members.by_slot[slot])

    def end(self, slot, is_lost=False):
        self.stragglers.record_departure(self.members.by_slot.pop(slot), is_lost)
        self.members.statistics[slot].state = "was lost" if is_lost else "left"

    def resume(self, without=""):
        state = json.loads(json.dumps(self.stragglers.state()))
        state.pop(without, None)
        self.members.by_slot.clear()
        self.stragglers = Stragglers(self.method, self.members)
        if without:
            stored = {"stragglers": state, "statistics": list(map(asdict, self.members.statistics))}
            state = _complete_served_state(stored)["stragglers"]
        self.stragglers.restore(state)

    def count(self, slot, n_steps):
        self.members.by_slot[slot].record_update()
        self.stragglers.count(self.members.by_slot[slot], n_steps)

    def train(self, slot, n_steps):
        """Return the factor of each step."""
        factors = []
        for _ in range(n_steps):
            factors.append(self.stragglers.get_factor())
            self.count(slot, 1)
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
    run.end(1, is_lost=True)
    if is_resumed:
        run.resume()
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


@pytest.mark.parametrize(("rank", "absent"), [(-1, {2: False}), (1, {1: False}), (2, {1: True})])
def test_worker_with_another_rank_replaces_nobody(rank, absent):
    run = Run()
    run.train(0, 1)
    run.train(1, 1)
    run.end(1, is_lost=True)
    run.join(1 if rank == 1 else 2, rank=rank)
    assert run.stragglers.find_absent() == absent  # a replacement is absent until its first update


def test_other_recipes_are_not_scaled():
    assert set(Run(weights="samples").race(400).train(1, 300)) == {1}


@pytest.mark.parametrize("without", ["", "progress"], ids=["current", "release 0.8"])
def test_catching_up_continues_after_a_resume(without):
    run = Run().race(400)
    run.train(1, 200)
    run.resume(without)
    run.join(0)
    assert run.train(0, 101) == pytest.approx([0.2] * 100 + [1])
    assert not run.lines


def simulate(seed, restart=None):
    """Return the factors while unequal workers come and go, with a `restart` after each event."""
    events, restarts = random.Random(seed), random.Random(-seed)
    run, slots, factors = Run(0), {}, []

    def join(worker, name):
        slots[worker] = min({*range(6)} - run.members.by_slot.keys())
        run.join(slots[worker], name)

    for worker in range(16):
        if len(slots) < 2 or (len(slots) < 6 and events.random() < 0.55):
            join(worker, str(worker))
        else:
            run.end(slots.pop(events.choice(sorted(slots))))
        for _ in range(2):
            length = events.randrange(1, 60)
            for present, slot in slots.items():
                run.count(slot, length * (1 + present % 3))
                factors.append(run.stragglers.get_factor())
            order = restarts.sample(sorted(slots), len(slots))
            if restart == "server":
                run.resume()
                for present in order:
                    join(present, str(present))
            elif restart == "killed worker" or (restart == "worker" and len(slots) > 1):
                run.end(slots[order[0]], is_lost=restart == "killed worker")
                join(order[0], f"process {restarts.random()}")
    return factors


@pytest.mark.parametrize("restart", ["server", "killed worker", "worker"])
def test_restarts_change_no_factor_in_random_histories(restart):
    expected = [simulate(seed) for seed in range(6)]
    assert min(map(min, expected)) < 0.5
    for seed, factors in enumerate(expected):
        assert simulate(seed, restart) == pytest.approx(factors)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")
@pytest.mark.parametrize("seed", range(3))
def test_resumes_do_not_change_the_distance_that_a_served_model_moves(virtual, tmp_path, seed):
    torch = pytest.importorskip("torch")
    rng = random.Random(seed)
    stays = [(0, 999), (rng.uniform(230, 300), 999), (rng.uniform(0, 30), 999)]
    stays += [(rng.uniform(0, 10), rng.uniform(175, 200)) for _ in range(2)]

    def loop(begin, end):
        end += time.monotonic()
        time.sleep(max(begin, 0))
        model = torch.nn.ParameterList([torch.zeros(8)])
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        with ag.join(model, optimizer, samples_per_step=1, reseed=False) as worker:
            while not worker.done and time.monotonic() < end:
                time.sleep(1)
                model[0].grad = -torch.ones(8)
                optimizer.step()

    def get_distance(folder, stops):
        options = {"decay": 0, "checkpoint_seconds": 1000, "keep_payloads": 0}
        for now, stop in zip([0, *stops], stops, strict=False):
            loops = [partial(loop, a - now, b - now) for a, b in stays if a < stop and b > now]
            run = virtual.serve_threads(folder, loops, resume=now > 0, until_time=stop, **options)
        return run.result.model.mean()

    resumed = get_distance(tmp_path / "a", [rng.uniform(50, 170), rng.uniform(205, 225), 320])
    # Each stop loses the round in flight, of up to four steps.
    assert resumed == pytest.approx(get_distance(tmp_path / "b", [320]), abs=8)
