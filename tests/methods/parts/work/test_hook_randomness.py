"""`job.rng` and `server.rng` follow the run's seed, in training, replays and resumed runs."""

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad import streams

PROBLEM = ag.problems.Quadratic([1.0, 0.5, 0.2], n_workers=4, noise=0.0)


class NoisyEverywhere(ag.Estimator):
    def compute(self, job):
        job.send(job.gradient(job.x) + job.rng.random(3) - job.rng.random(3))

    def receive(self, server, message, job):
        return message + server.rng.random(3) - job.rng.random(3)

    def direction(self, server, total):
        return total * server.rng.random(3)


@pytest.mark.parametrize("seed", [0, 1, 7])
def test_streams_of_stored_runs_stay_the_same(seed):
    trace = ag.simulate(("buffered:3", NoisyEverywhere()), "linear", n_workers=4, steps=9)
    key = streams.stream_key(seed, streams.Purpose.GRADIENT)

    def draw(*position):
        return np.random.default_rng([key % 2**64, *position]).random((2, 3))

    jobs = trace.jobs
    rows = trace.contributions
    models = [PROBLEM.x0]
    for step in range(9):
        total = 0
        for position, job in enumerate(rows.job[rows.first_step == step], 1):
            total += PROBLEM.full_gradient(models[jobs.read_step[job]].copy())
            total += np.subtract(*draw(jobs.worker[job], jobs.draw[job], 3))
            total += draw(step, position, 1)[0] - draw(step, position, 2)[0]
        models.append(models[-1] - 0.3 * total / 3 * draw(step, 0, 1)[0])
    result = ag.replay(trace, PROBLEM, [0.1, 0.3], seeds=seed)
    assert_allclose(result.models[:, 1], models[-1], rtol=1e-12)


@pytest.mark.parametrize("method", ["rennala:3", "ace", "buffered:6+rand-k:k=2"])
@pytest.mark.parametrize("workers", [ag.Virtual("exponential"), ag.Threads()])
def test_resumed_run_equals_its_replay(method, workers, tmp_path):
    arguments = PROBLEM, (method, NoisyEverywhere()), 0.1
    options = {"workers": workers, "seed": 3, "checkpoints": ag.Checkpoints(tmp_path)}
    ag.train(*arguments, jobs=11, **options)
    run = ag.train(*arguments, steps=20, resume=True, **options)
    assert_array_equal(ag.replay(run.trace, PROBLEM, [0.2, 0.1]).models[:, 1], run.model)


def test_state_may_be_called_rng():
    class Counting(ag.Aggregator):
        server_state = ("rng",)

        def direction(self, server, total):
            server.rng += 1
            return server.rng

    trace = ag.simulate(("sync", Counting()), "fixed", n_workers=4, steps=3)
    assert_allclose(ag.replay(trace, PROBLEM, 1.0).models[:, 0], PROBLEM.x0 - 6)


def test_generator_cannot_be_replaced(error_line):
    class Reseeding(ag.Aggregator):
        def direction(self, server, total):
            server.rng = np.random.default_rng(0)

    trace = ag.simulate(("sync", Reseeding()), "fixed", n_workers=4, steps=1)
    assert "server.rng cannot be assigned" in error_line(lambda: ag.replay(trace, PROBLEM, 1.0))
