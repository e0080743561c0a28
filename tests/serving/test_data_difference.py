"""Detecting non-IID data from the workers' updates, and the workers' influence on such data."""

from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.methods import Pure, Sync, TimedRounds
from asgrad.serving._server.data_difference import DataDifference
from asgrad.serving._server.run_folder import WorkerStatistics, verify_served_run
from serving import unequal_script

DIM = 200
DEFAULT = TimedRounds(weights="share")


def make_detector(method=DEFAULT, dim=DIM):
    lines, statistics = [], [WorkerStatistics(), WorkerStatistics()]
    members = SimpleNamespace(statistics=statistics, log=lines.append, lines=lines)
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


@pytest.mark.parametrize("dim", [DIM, 10_000])
@pytest.mark.parametrize("momentum", [0, 0.9])
def test_different_data_are_reported_once_within_160_steps(momentum, dim):
    detector, members = make_detector(dim=dim)
    train(detector, 160, 3, momentum, dim=dim)
    assert [worker.data_differ for worker in members.statistics] == [True, False]
    train(detector, 600, 3, momentum, dim=dim)
    assert len(members.lines) == 1
    with pytest.warns(AsgradWarning, match=r"data differ.* with --own-data \(own_data=True\)"):
        detector.warn_of_bias()


@pytest.mark.parametrize("momentum", [0, 0.9])
@pytest.mark.parametrize("options", [{}, {"rates": (1, 5)}, {"rates": (5, 1)}, {"noises": (0, 3)}])
@pytest.mark.parametrize("distance", [0, 0.1])
def test_equal_or_nearly_equal_data_are_not_reported(distance, momentum, options):
    detector, members = make_detector()
    train(detector, 1000, distance, momentum, **options)
    detector.warn_of_bias()
    assert detector.tested == {0, 1}
    assert not members.lines


def test_worker_is_tested_only_in_company():
    detector, _ = make_detector()
    for _ in range(1000):
        detector.observe(0, np.ones(DIM), 1)
    assert not detector.tested
    train(detector, 160, 0)
    assert detector.tested == {0}


@pytest.mark.parametrize("value", [0.0, 1e308])
def test_extreme_updates_are_not_reported(value):
    detector, members = make_detector()
    for step in range(100):
        detector.observe(step % 2, np.full(DIM, value), 10)
    assert not members.lines


@pytest.mark.parametrize("method", [TimedRounds(weights="workers"), Sync()])
def test_methods_with_equal_weights_do_not_warn(method):
    detector, members = make_detector(method)
    train(detector, 160, 3)
    detector.warn_of_bias()
    assert not members.lines


def test_other_biased_methods_are_pointed_to_the_default():
    detector, _ = make_detector(Pure())
    train(detector, 160, 3)
    with pytest.warns(AsgradWarning, match="the default method and --own-data"):
        detector.warn_of_bias()


class UsersMethod(ag.Method):
    def start(self, server):
        pass

    def arrive(self, server, worker, read_step):
        pass


def test_users_method_warns_unless_it_declares_equal_influence():
    detector, _ = make_detector(UsersMethod())
    train(detector, 160, 3)
    with pytest.warns(AsgradWarning, match="data differ"):
        detector.warn_of_bias()
    fair = type("Fair", (UsersMethod,), {"favors_fast_workers": False})
    detector, members = make_detector(fair())
    train(detector, 160, 3)
    assert not members.lines


@pytest.mark.parametrize("distance", [0, 3])
def test_resumed_run_keeps_its_verdict(distance):
    detector, members = make_detector()
    train(detector, 600, distance)
    resumed = DataDifference(DIM, DEFAULT, members, detector.tested)
    train(resumed, 600, 3)
    assert len(members.lines) == bool(distance)
    if distance:
        with pytest.warns(AsgradWarning, match="data differ"):
            resumed.warn_of_bias()


def launch(folder, **options):
    """Return a run and its weight, which is the slow worker's influence."""
    script = unequal_script.__file__
    run = ag.launch(script, 2, [folder], out=folder / "run", samples=32 * 400, **options)
    assert verify_served_run(run.folder)[-1] == run.trace.n_steps
    return run, run.state_dict()["weight"].item()


@pytest.mark.long
@pytest.mark.xdist_group("Ray")
def test_influence_is_the_share_of_samples_and_the_run_warns(tmp_path):
    with pytest.warns(AsgradWarning, match="--own-data") as caught:
        run, influence = launch(tmp_path)
    fast, slow = (worker.samples for worker in run.workers)
    assert [each.category for each in caught].count(AsgradWarning) == 1
    assert influence == pytest.approx(slow / (fast + slow), abs=0.06)


@pytest.mark.long
@pytest.mark.xdist_group("Ray")
def test_own_data_gives_nearly_equal_influence_without_a_warning(tmp_path):
    run, influence = launch(tmp_path, own_data=True)
    assert run.workers[0].steps > 2 * run.workers[1].steps
    slow = 0.25 / (0.25 + 0.1)  # the correction's leak leaves a worker s / (s + 0.1) at speed s
    assert influence == pytest.approx(slow / (slow + 1 / 1.1), abs=0.07)
