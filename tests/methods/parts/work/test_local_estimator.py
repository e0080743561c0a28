"""A client's own local steps, and the sizes of the shards."""

import warnings
from dataclasses import dataclass

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.theory.certify import theoretical_bounds

SIZES = np.array([5, 9, 14, 22])


class Neutral(ag.work.LocalEstimator):
    def compute(self, job):
        y = job.x
        for k in range(job.work):
            y = y - self.stepsize * job.gradient(y, k)
        job.send(job.x - y)


@pytest.fixture
def problem():
    rng = np.random.default_rng(0)
    features = rng.normal(size=(50, 3))
    targets = features.sum(axis=1) + rng.normal(size=50)
    return ag.problems.LeastSquares(features, targets, split=np.repeat(range(4), SIZES), batch=4)


def train(problem, recipe, clients=None, steps=5):
    return ag.train(
        problem, recipe, 1.0, clients=clients, workers=ag.Virtual("linear"), steps=steps
    )


@pytest.mark.parametrize("method", ["fedavg:weighted=true", "fedbuff:size=2", "fedasync"])
@pytest.mark.parametrize(("drop_last", "batches"), [(False, [2, 3, 4, 6]), (True, [1, 2, 3, 5])])
def test_neutral_epochs_equal_the_built_in_ones(problem, method, drop_last, batches):
    clients = ag.Clients(concurrency=3, epochs=2, stepsize=0.1, drop_last=drop_last)
    run = train(problem, (method, Neutral()), clients)
    assert_array_equal(run.trace.jobs.work, 2 * np.array(batches)[run.trace.jobs.worker])
    assert_allclose(run.model, train(problem, method, clients).model, rtol=1e-12)


@pytest.mark.parametrize("clients", [None, ag.Clients(concurrency=2)])
def test_options_of_a_preset_apply(problem, clients):
    method = "fedavg:local_steps=3,local_stepsize=0.2"
    run = train(problem, (method, Neutral()), clients)
    assert_allclose(run.model, train(problem, method, clients).model, rtol=1e-12)


def test_option_without_a_field_is_rejected(problem, error_line):
    text = error_line(lambda: train(problem, Neutral(), ag.Clients(momentum=0.5)))
    assert "has no parameter momentum" in text


def test_rate_is_tuned_like_that_of_fedavg(problem):
    options = {"steps": 3, "seeds": 1, "metric": "loss", "evaluations": 2, "threads": 1}
    methods = ["fedavg", ("fedavg", Neutral())]
    with warnings.catch_warnings(record=True, action="always") as caught:
        result = ag.compare(problem, "linear", methods, clients=ag.Clients(epochs=1), **options)
    assert not caught
    first, second = result.lines
    assert first.stepsize == second.stepsize
    assert first.loss == pytest.approx(second.loss, rel=1e-12)
    assert "local_steps=" not in str(result)
    header, cells = (row.split() for row in str(result).splitlines() if row.startswith("  "))
    assert header[:5] == ["method", "server", "rate", "client", "rate"]
    assert f"local_stepsize={cells[2].rstrip('*')}" in str(result)  # the note on the second one


def test_both_hooks_see_the_size_of_the_shard(problem):
    class Sizes(ag.Estimator):
        def compute(self, job):
            job.send(np.full(3, float(job.n_samples)))

        def receive(self, server, message, job):
            return message * job.n_samples / 1000

    assert_allclose(train(problem, ("sync", Sizes()), steps=1).model, -np.mean(SIZES**2) / 1000)


def test_users_own_names_keep_their_meaning(problem):
    class Counting(ag.Estimator):
        worker_state = ("n_samples",)

        def compute(self, job):
            job.n_samples += 1
            job.send(job.n_samples)

    class Labeled(ag.problems.Tridiagonal):
        sample_counts = property(lambda self: {"training": 8, "test": 2})

    for each in (problem, Labeled(3, n_workers=2)):
        assert_allclose(train(each, ("sync", Counting()), steps=2).model, each.x0 - 3)


@dataclass
class Proportional(ag.Method):
    needs_sample_counts = True

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        server.apply(server.sample_counts[worker] / 100)
        server.take_step()
        server.assign(worker)


def test_method_sees_the_partition_of_each_problem_and_seed():
    data = np.random.default_rng(0).normal(size=(120, 2)), np.arange(120) % 3
    problems = {
        str(alpha): ag.problems.Softmax(data, n_workers=3, split="dirichlet", alpha=alpha)
        for alpha in (1, 5)
    }
    options = {"steps": 1, "stepsizes": [1.0], "seeds": 2, "metric": "loss", "evaluations": 1}
    result = ag.compare(problems, "linear", [Proportional()], **options)
    sizes = set()
    for name, problem in problems.items():
        for seed, run in enumerate(result.runs(name, "Proportional")):
            drawn = problem.redraw(seed)
            sizes.add(size := drawn.sample_counts[0])
            x = -size / 100 * drawn.local_gradient(drawn.x0, 0)
            assert run.loss[-1, 0] == pytest.approx(drawn.loss(x), rel=1e-12)
    assert len(sizes) > 2


def test_sample_counts_need_the_declaration_and_a_problem(problem, error_line):
    class Undeclared(Proportional):
        needs_sample_counts = False

        def start(self, server):
            assert not hasattr(server, "sample_counts")
            super().start(server)

    assert "needs_sample_counts = True" in error_line(lambda: train(problem, Undeclared()))
    text = error_line(lambda: ag.simulate(Proportional(), "linear", n_workers=4, steps=1))
    assert "problem=" in text


def test_declaring_sample_counts_keeps_the_bounds_of_a_stepsize_rule(problem):
    class LargestFirst(Proportional):
        def start(self, server):
            for worker in np.argsort(-server.sample_counts):
                server.assign(worker)

        def arrive(self, server, worker, read_step):
            server.apply()
            server.take_step()
            server.assign(worker)

    recipe = LargestFirst(), "koloskova"
    trace = ag.simulate(recipe, "linear", n_workers=4, steps=20, problem=problem)
    arguments = ag.theory.estimate_constants(problem), 20, trace, 0.01
    expected = theoretical_bounds("pure+koloskova", *arguments)
    assert expected
    assert str(theoretical_bounds(recipe, *arguments)) == str(expected)


def test_ignored_concurrency_is_rejected(problem, error_line):
    @dataclass
    class Ignoring(Proportional):
        concurrency: int = 1

    text = error_line(lambda: train(problem, Ignoring(), ag.Clients(concurrency=2)))
    assert "its concurrency is 4" in text
