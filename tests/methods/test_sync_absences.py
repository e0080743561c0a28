"""Synchronous rounds that continue without some of their workers."""

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.errors import AsgradError, AsgradWarning

GONE = "fixed:1/2/3+away:workers=2,begins=4,ends=inf"
PAUSED = "fixed:1/2/3+away:workers=2,begins=4,ends=9"


class Targets(ag.Problem):
    """Worker i pulls x toward i. Worker 2 fails from its draw `fails_at` on."""

    n_workers, dim, evaluates_gradient = 3, 2, False

    def __init__(self, fails_at=np.inf):
        self.fails_at = fails_at

    def gradient(self, x, worker, draw, rng):
        if worker == 2 and draw >= self.fails_at:
            raise OSError("this machine is gone")
        return x - self.get_target(worker)

    def get_target(self, worker):
        return worker

    def loss(self, x):
        return float(x @ x)

    def fingerprint_inputs(self):
        return {}


class Shared(Targets):
    is_split = False

    def get_target(self, worker):
        return 1.0


def test_round_ends_when_the_last_missing_worker_leaves():
    trace = ag.simulate("sync:min_workers=2", GONE, n_workers=3, steps=4)
    assert trace.step_times.tolist() == [3, 5, 7, 9]
    assert_allclose(trace.contributions.weight, [1 / 3] * 3 + [1 / 2] * 6)


def test_returning_worker_joins_the_running_round():
    times = "fixed:1/2/3+away:workers=2,begins=4,ends=6"
    assert ag.simulate("sync:min_workers=2", times, n_workers=3, steps=4).step_times.tolist() == [
        *(3, 5, 9, 12)
    ]


@pytest.mark.parametrize("recipe", ["sync", "sync:min_workers=3"])
def test_round_waits_for_the_workers_that_it_needs(recipe):
    assert ag.simulate(recipe, PAUSED, n_workers=3, steps=3).step_times.tolist() == [3, 12, 15]
    with pytest.raises(AsgradError, match="min_workers"):
        ag.simulate(recipe, GONE, n_workers=3, steps=3)


def test_steps_are_means_over_the_present_workers():
    times = "fixed:1/2/3+away:workers=2,begins=4,ends=8"
    with pytest.warns(AsgradWarning, match="2 of 5 steps lacked the data of worker 2"):
        run = ag.train(Targets(), "sync:min_workers=1", 0.5, workers=ag.Virtual(times), steps=5)
    x = 0.0
    for mean_target in (1, 0.5, 0.5, 1, 1):
        x -= 0.5 * (x - mean_target)
    assert_allclose(run.model, x)
    assert_array_equal(ag.replay(run.trace, Targets(), 0.5).models[:, 0], run.model)


@pytest.mark.parametrize("recipe", ["sync", "diloco", "streaming-diloco", "diloco:min_workers=2"])
def test_threads_with_shared_data_continue_and_resume(recipe, tmp_path):
    options = {"checkpoints": ag.Checkpoints(tmp_path), "evaluate_every": None}
    with pytest.warns(AsgradWarning, match="ended without worker 2"):
        run = ag.train(Shared(fails_at=12), recipe, 0.3, steps=20, **options)
    assert (run.status, run.trace.n_steps) == ("steps", 20)
    run = ag.train(Shared(), recipe, 0.3, steps=25, resume=True, **options)
    assert (run.status, run.missing_workers) == ("steps", [])
    assert np.count_nonzero(run.trace.contributions.first_step == 24) == 3
    assert_array_equal(ag.replay(run.trace, Shared(), 0.3).models[:, 0], run.model)


def test_only_the_interrupted_step_counts_the_lost_gradient_as_zero():
    with pytest.warns(AsgradWarning, match="ended without worker 2"):
        run = ag.train(Shared(fails_at=2), "sync", 0.5, steps=5)
    assert_allclose(run.model, 1 - 0.5**4 * (1 - 0.5 * 2 / 3))


def test_run_that_lacks_a_worker_names_the_option():
    with pytest.warns(AsgradWarning, match="min_workers=2"):
        run = ag.train(Targets(), "sync", 0.5, workers=ag.Virtual(GONE), steps=5)
    assert run.status == "too few workers"


def test_recipe_without_the_option_is_spelled_out():
    options = {"workers": ag.Virtual("fixed:1/2/3+away:workers=2,begins=8,ends=inf"), "steps": 5}
    with pytest.warns(AsgradWarning, match="With the recipe ") as caught:
        ag.train(Targets(), "fedavg:local_steps=2", 1.0, **options)
    recipe = str(caught[0].message).partition("With the recipe ")[2].partition(", ")[0]
    with pytest.warns(AsgradWarning, match="without the data of worker 2"):
        run = ag.train(Targets(), recipe, 1.0, **options)
    x = 0.0
    for mean_target in (1, 0.5, 0.5, 0.5, 0.5):
        x = mean_target + 0.99**2 * (x - mean_target)
    assert_allclose(run.model, x)


def test_option_is_not_suggested_if_the_server_sums_the_workers_state():
    with pytest.warns(AsgradWarning, match="worker 2") as caught:
        run = ag.train(Targets(), "sync+dasha", 0.5, workers=ag.Virtual(GONE), steps=5)
    assert run.status == "too few workers"
    assert "min_workers" not in str(caught[0].message)


@pytest.mark.parametrize("workers", [ag.Threads(), ag.Virtual("fixed")])
def test_failing_worker_with_own_data_needs_the_option(workers):
    with pytest.raises(OSError, match="min_workers=2"):
        ag.train(Targets(fails_at=2), "sync", 0.5, workers=workers, steps=5)
    with pytest.warns(AsgradWarning, match="without the data of worker 2"):
        run = ag.train(Targets(fails_at=2), "sync:min_workers=2", 1.0, workers=workers, steps=5)
    assert (run.trace.n_steps, run.model.tolist()) == (5, [0.5, 0.5])


def test_theorem_of_sync_does_not_cover_skipped_workers():
    problem = ag.problems.Quadratic([1.0, 2.0], n_workers=3, heterogeneity=1.0)
    trace = ag.simulate("sync:min_workers=2", GONE, n_workers=3, steps=4)
    assert "assumes all workers in every step" in str(ag.theory.certify(trace, problem, 0.1))


def test_invalid_min_workers():
    class Own(ag.methods.Sync):
        pass

    with pytest.raises(AsgradError, match="min_workers must be an integer >= 1"):
        ag.methods.Sync(min_workers=0)
    with pytest.raises(AsgradError, match="min_workers must be at most"):
        ag.simulate("sync:min_workers=4", "fixed", n_workers=3, steps=1)
    with pytest.raises(AsgradError, match="a subclass of Sync has no min_workers"):
        Own(min_workers=1)
