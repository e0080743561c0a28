"""Detecting non-IID data from the workers' updates, and the workers' influence on such data."""

import numpy as np
import pytest

import asgrad as ag
from asgrad.methods import Pure, Sync, TimedRounds
from asgrad.serving.server.data_difference import DataDifference
from asgrad.serving.server.membership import Membership
from asgrad.serving.server.run_folder import WorkerStatistics, verify_served_run
from serving import unequal_script

pytestmark = pytest.mark.slow

DIM = 200
DEFAULT = TimedRounds(weights="share")


def make_detector(method=DEFAULT, dim=DIM):
    members = Membership(None, 1.0, print)
    members.statistics = [WorkerStatistics(), WorkerStatistics()]
    return DataDifference(dim, method, members), members


def train(detector, n_steps, distance, momentum=0.0, rates=(1, 1), noises=(1, 1), dim=DIM):
    """Run SGD at speeds 4:1 on quadratics whose minima are about `distance` apart in each value."""
    random = np.random.default_rng(1)
    minima = 0, distance * random.normal(size=dim)
    x, velocities = random.normal(size=dim), np.zeros((2, dim))
    for step in range(1, n_steps + 1):
        for worker in (0,) if step % 4 else (0, 1):
            gradient = x - minima[worker] + noises[worker] * random.normal(size=dim)
            velocities[worker] += (1 - momentum) * (gradient - velocities[worker])
            delta = 0.05 * rates[worker] * velocities[worker]
            delta.flags.writeable = False
            detector.observe(worker, delta, 1)
            x -= delta


@pytest.mark.parametrize(("dim", "n_steps"), [(DIM, 220), (10_000, 132)])
@pytest.mark.parametrize("momentum", [0, 0.9])
def test_different_data_are_found_early(momentum, dim, n_steps):
    detector, members = make_detector(dim=dim)
    train(detector, n_steps, 3, momentum, dim=dim)
    assert [worker.data_differ for worker in members.statistics] == [True, False]


@pytest.mark.parametrize("momentum", [0, 0.9])
@pytest.mark.parametrize("options", [{}, {"rates": (1, 5)}, {"rates": (5, 1)}, {"noises": (0, 3)}])
@pytest.mark.parametrize("distance", [0, 0.1])
def test_equal_or_nearly_equal_data_are_not_reported(distance, momentum, options):
    detector, members = make_detector()
    train(detector, 1000, distance, momentum, **options)
    assert not members.data_differ


def test_a_single_parameter_does_not_pass_by_chance_in_a_long_run():
    """Each worker undoes the other's noise, so every score is 1 or −1 with equal chances."""
    detector, members = make_detector(dim=1)
    for delta in np.random.default_rng(0).normal(size=(6000, 1)):
        detector.observe(0, delta, 10)
        detector.observe(1, -delta, 10)
    assert not members.data_differ


def test_a_difference_that_appears_later_is_found():
    detector, members = make_detector()
    train(detector, 1000, 0)
    train(detector, 300, 3)
    assert members.data_differ


def test_time_alone_does_not_delay_the_test():
    detector, members = make_detector()
    for _ in range(5000):
        detector.observe(0, np.ones(DIM), 1)
    train(detector, 220, 3)
    assert members.data_differ


@pytest.mark.parametrize(("n_earlier_updates", "n_rounds"), [(0, 3), (50, 12)])
def test_first_score_decides_in_long_rounds_except_after_a_resume(n_earlier_updates, n_rounds):
    detector, members = make_detector()
    for worker in members.statistics:
        worker.n_updates = n_earlier_updates
    detector.observe(0, np.ones(DIM), 1)
    found = []
    for _ in range(n_rounds):
        detector.observe(1, -np.ones(DIM), 20)
        found.append(detector.observe(0, np.ones(DIM), 40))
    assert found == [False] * (n_rounds - 1) + [True]


@pytest.mark.parametrize("value", [0.0, 1e308])
def test_extreme_updates_are_not_reported(value):
    detector, _ = make_detector()
    for step in range(100):
        assert not detector.observe(step % 2, np.full(DIM, value), 10)


class UsersMethod(ag.Method):
    def start(self, server):
        pass

    def arrive(self, server, worker, read_step):
        pass


class Fair(UsersMethod):
    favors_fast_workers = False


@pytest.mark.parametrize(
    ("method", "is_tested"),
    [
        (TimedRounds(weights="workers"), False),
        (Sync(), False),
        (Fair(), False),
        (Pure(), True),
        (UsersMethod(), True),
    ],
)
def test_only_methods_that_favor_fast_workers_are_tested(method, is_tested):
    detector, members = make_detector(method)
    train(detector, 220, 3)
    assert members.data_differ == is_tested


def launch(folder, **options):
    """Return a run and its weight, which is the slow worker's influence."""
    script = unequal_script.__file__
    run = ag.launch(script, 2, [folder], out=folder / "run", samples=32 * 400, **options)
    assert verify_served_run(run.folder)[-1] == run.trace.n_steps
    return run, run.state_dict()["weight"].item()


@pytest.mark.long
@pytest.mark.xdist_group("Ray")
def test_without_the_correction_influence_is_the_share_of_samples(tmp_path, no_warnings):
    run, influence = launch(tmp_path, own_data=False)
    fast, slow = (worker.samples for worker in run.workers)
    assert influence == pytest.approx(slow / (fast + slow), abs=0.06)


@pytest.mark.long
@pytest.mark.xdist_group("Ray")
def test_own_data_gives_nearly_equal_influence_without_a_warning(tmp_path):
    run, influence = launch(tmp_path, own_data=True)
    assert run.workers[0].steps > 2 * run.workers[1].steps
    slow = 0.25 / (0.25 + 0.1)  # the correction's leak leaves a worker s / (s + 0.1) at speed s
    assert influence == pytest.approx(slow / (slow + 1 / 1.1), abs=0.07)
