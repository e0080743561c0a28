"""Estimators under outages, weights, dropped messages and many workers."""

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.trace import JobStatus

RNG = np.random.default_rng(0)
CURVATURES = RNG.uniform(0.5, 2, (4, 3))
CENTERS = RNG.normal(size=(4, 3))
PROBLEM = ag.Problem(
    gradient=lambda x, worker: CURVATURES[worker] * (x - CENTERS[worker]),
    loss=lambda x: 0.0,
    dim=3,
    n_workers=4,
)
ESTIMATORS = ["scaffold:n=3,stepsize=0.1", "scaffold:n=3,stepsize=0.1,momentum=0.9", "dasha"]


class Differences(ag.Estimator):
    """The server sums the changes of the workers' gradients."""

    worker_state = server_state = ("g",)

    def compute(self, job):
        job.g += job.send(job.gradient(job.x) - job.g)

    def direction(self, server, total):
        server.g += total / server.n_workers
        return server.g


@pytest.mark.parametrize("counts", [(1, 1, 1, 1), (9, 1, 2, 1)])
@pytest.mark.parametrize("estimator", ESTIMATORS)
def test_reaches_the_weighted_optimum_despite_outages(estimator, counts):
    recipe = "sync", estimator, ag.corrections.SampleWeights(counts)
    trace = ag.simulate(recipe, "fixed+outages:uptime=50", n_workers=4, steps=120)
    assert trace.summary.n_lost > 0
    optimum = counts @ (CURVATURES * CENTERS) / (counts @ CURVATURES)
    np.testing.assert_allclose(ag.replay(trace, PROBLEM, 0.6).models[:, 0], optimum, atol=1e-6)


@pytest.mark.parametrize("estimator", ["scaffold", "dasha", Differences()])
def test_dropped_message_is_rejected(estimator):
    recipe = "ringmaster:max_delay=2", estimator
    with pytest.raises(ag.AsgradError, match="drops messages"):
        ag.compare(PROBLEM, "linear", [recipe], steps=20)
    with pytest.raises(ag.AsgradError, match="drops messages"):
        ag.train(PROBLEM, recipe, 0.1, workers=ag.Virtual("linear"), steps=20)


@pytest.mark.filterwarnings("ignore:compare. tuning leaves out")
@pytest.mark.parametrize("slowest", [4, 10])
def test_tuning_finds_a_threshold_that_drops_nothing(slowest):
    """The slowest worker's delay is 3 × `slowest`, and the initial thresholds end at 16."""
    parts = "scaffold:n=2,stepsize=0.1"
    methods = [f"ringmaster+{parts}", f"pure+{parts}"]
    options = {"steps": 70, "stepsizes": [0.01], "seeds": 1, "metric": "loss", "evaluations": 4}
    first, second = ag.compare(PROBLEM, f"fixed:1,1,1,{slowest}", methods, **options).lines
    assert first.wasted == second.wasted == 0
    assert first.loss == pytest.approx(second.loss, rel=1e-12)


@pytest.mark.filterwarnings("ignore:compare. tuning leaves out")
def test_method_that_drops_at_every_tuned_value_is_rejected():
    class Narrow(ag.methods.Ringmaster):
        def tuning_range(self, n_workers):
            return ag.methods.TuningRange("max_delay", [1, 2], minimum=1, maximum=2)

    with pytest.raises(ag.AsgradError, match="drops messages"):
        ag.compare(PROBLEM, "linear", [(Narrow(), "scaffold")], steps=20, stepsizes=[0.1], seeds=1)


@pytest.mark.filterwarnings("ignore:compare. tuning leaves out")
def test_message_dropped_only_on_a_reporting_seed_warns():
    class Unlucky(ag.times.Fixed):
        def begin(self, n_workers, seed):
            return ag.times.Fixed((1, 1, 1, 20 if seed == 0 else 2)).begin(n_workers, seed)

    method = "ringmaster+scaffold:n=2,stepsize=0.1"
    options = {"steps": 70, "stepsizes": [0.01], "seeds": 3, "metric": "loss", "evaluations": 4}
    with pytest.warns(AsgradWarning, match="drops messages"):
        result = ag.compare(PROBLEM, Unlucky(), method, **options)
    assert "drift apart" in " ".join(result.scenarios[0].warnings)


def test_own_estimator_reaches_the_optimum_if_late_jobs_are_cancelled():
    recipe = "ringmaster:max_delay=6,stop_stale=true", Differences()
    run = ag.train(PROBLEM, recipe, 0.05, workers=ag.Virtual("exponential"), steps=600)
    assert (run.trace.jobs.fate == JobStatus.CANCELLED).any()
    optimum = (CURVATURES * CENTERS).sum(0) / CURVATURES.sum(0)
    np.testing.assert_allclose(run.model, optimum, atol=1e-6)


def test_dropped_message_is_accepted_if_the_server_has_no_state():
    class Momentum(ag.Estimator):
        worker_state = ("m",)

        def compute(self, job):
            job.m = 0.5 * job.m + job.gradient(job.x)
            job.send(job.m)

    method = "ringmaster:max_delay=2"
    assert ag.simulate((method, "scaffold"), "linear", n_workers=4, steps=20).n_steps == 20
    with pytest.warns(UserWarning, match="drops messages"):
        ag.train(PROBLEM, (method, Momentum()), 0.1, workers=ag.Virtual("linear"), steps=20)


def test_local_steps_in_place_get_a_warning():
    class InPlace(ag.Estimator):
        def compute(self, job):
            y = job.x
            y -= job.gradient(y)
            job.send(job.x - y)

    with pytest.warns(AsgradWarning, match="changes job.x in place"):
        ag.replay(ag.simulate(("sync", InPlace()), "fixed", n_workers=4, steps=1), PROBLEM, 1.0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_incremental_median_equals_sorting(seed):
    class Sorting(ag.work.RobustMu2):
        """A subclass always sorts."""

    rng = np.random.default_rng(seed)
    n = int(rng.integers(65, 100))
    problem = ag.problems.Tridiagonal(5, n_workers=n, noise=0.1)
    method = str(rng.choice(["pure", "buffered:3", "pure+sign", "random+top-k:k=2"]))  # with ties
    dtype = str(rng.choice(["float32", "float64"]))
    models = []
    for cls in (ag.work.RobustMu2, Sorting):
        trace = ag.simulate((method, cls(weighted=seed % 2 == 0)), "sqrt", n_workers=n, jobs=600)
        models.append(ag.replay(trace, problem, [0.1, 1e30], dtype=dtype).models)
    np.testing.assert_array_equal(*models)
