"""Aggregators against NumPy loops and against the built-in federated methods."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.methods.recipes import parse_recipe
from cli.helpers import asgrad

pytestmark = pytest.mark.slow

SIZES = np.array([4, 9, 15, 6, 22])
OWNERS = np.repeat(np.arange(5), SIZES)
A = np.random.default_rng(0).normal(size=(OWNERS.size, 4))
B = np.random.default_rng(1).normal(size=OWNERS.size)


def make_problem(batch=4):
    return ag.problems.LeastSquares((A, B), split=OWNERS, batch=batch, regularization=0.0)


@dataclass(frozen=True)
class Rescaling(ag.Aggregator):
    factor: float = 1.0

    def receive(self, server, message, job):
        return message

    def direction(self, server, total):
        return self.factor * total


class NormalizedMean(ag.Aggregator):
    server_state = ("sums",)

    def shapes(self, dim, n_workers):
        return {"sums": (3,)}

    def receive(self, server, message, job):
        server.sums += 1, job.n_samples, job.n_samples * job.work
        return job.n_samples * message / job.work

    def direction(self, server, total):
        count, samples, steps = server.sums
        server.sums = np.zeros(3)
        return (steps / samples) * total * count / samples


@pytest.mark.parametrize("workers", [ag.Virtual("exponential"), ag.Threads()])
def test_resumed_run_matches_numpy_and_its_replay(workers, tmp_path):
    problem = make_problem(batch=None)
    steps = (1, 3, 5, 2, 8)
    recipe = ag.recipes.FedProx(0.2, steps), NormalizedMean()
    clients = ag.Clients(concurrency=3, stepsize=0.05, momentum=0.5, stepsize_decay=0.9)
    options = {"clients": clients, "workers": workers, "checkpoints": ag.Checkpoints(tmp_path)}
    ag.train(problem, recipe, 1.0, jobs=10, **options)
    run = ag.train(problem, recipe, 1.0, steps=8, resume=True, **options)

    x = problem.x0
    used = run.trace.contributions
    for step in range(8):
        chosen = run.trace.jobs.worker[used.job[used.first_step == step]]
        updates = []
        for i in chosen:
            a = A[i == OWNERS]
            y = x
            v = 0
            for _ in range(steps[i]):
                v = 0.5 * v + a.T @ (a @ y - B[i == OWNERS]) / SIZES[i] + 0.2 * (y - x)
                y = y - 0.05 * 0.9**step * v
            updates.append((x - y) / steps[i])
        shares = SIZES[chosen] / SIZES[chosen].sum()
        x = x - (shares @ np.take(steps, chosen)) * (shares @ updates)
    assert_allclose(run.model, x, rtol=1e-11)
    assert_array_equal(ag.replay(run.trace, problem, 1.0).models[:, 0], run.model)


@pytest.mark.parametrize(
    "method",
    [
        "fedavg:weighted=true",
        "fedavg+top-k:k=2,feedback=true+download",
        "fedprox",
        "fedasync",
        "fedbuff:size=2",
        "fadas:size=2",
        "ca2fl:size=2",
    ],
)
def test_unchanged_rule_trains_like_its_baseline(method):
    problem = make_problem()
    clients = ag.Clients(concurrency=3, epochs=2, weight_decay=0.1)
    workers = ag.Virtual("exponential+outages:uptime=40,downtime=4")
    builtin, own = (
        ag.train(problem, recipe, 0.5, clients=clients, workers=workers, jobs=40)
        for recipe in (method, (method, Rescaling()))
    )
    assert_allclose(own.model, builtin.model, rtol=1e-10)
    replayed = ag.replay(own.trace, problem, [0.5, 0.1, 0.2], recipe=own.trace.header.recipe)
    assert_array_equal(replayed.models[:, 0], own.model)


@pytest.mark.long
@pytest.mark.parametrize(
    ("method", "clients"),
    [("fedavg", None), ("fedavg", "concurrency=3,epochs=1"), ("fedbuff", "concurrency=3,steps=2")],
)
def test_unchanged_rule_is_tuned_like_its_baseline(method, clients):
    recipes = [method, (method, Rescaling())]
    run = ag.compare(
        make_problem(), "sqrt", recipes, metric="loss", jobs=20, seeds=2, clients=clients
    )
    builtin, own = (
        [item.stepsize, *(pair.partition("=")[2] for pair in item.parameter.split(","))]
        for item in run.tuning.settings
    )
    assert own == builtin
    assert all(own)
    assert_allclose(*(run.runs("", item.method)[0].loss for item in run.tuning.settings))


class ServerMomentum(ag.Aggregator):
    server_state = ("v",)

    def direction(self, server, total):
        server.v = 0.5 * server.v + total
        return server.v


@pytest.mark.parametrize(
    ("method", "rule", "warns"),
    [
        ("fedasync", NormalizedMean(), True),
        ("fedbuff:size=2+delay-compensation", NormalizedMean(), True),
        ("fedavg:weighted=true", NormalizedMean(), False),
        ("fedasync", Rescaling(), False),
        ("fedasync", ServerMomentum(), False),
    ],
)
def test_weights_that_miss_a_correction_give_a_warning(method, rule, warns, recwarn):
    options = {"clients": "steps=2", "workers": ag.Virtual("sqrt"), "steps": 10}
    ag.train(make_problem(), (method, rule), 0.5, **options)
    assert ["strength of the correction" in str(w.message) for w in recwarn] == [True] * warns


def test_value_without_a_name_sets_the_first_own_field():
    assert parse_recipe("test", "fedavg+Rescaling:2").work == Rescaling(2)


def test_options_of_the_clients_cannot_be_redefined(error_line):
    text = error_line(lambda: type("Clash", (ag.Aggregator,), {"momentum": 0.9}))
    assert "momentum belongs to the clients" in text


def test_unequal_local_work_gives_a_warning():
    class OneStep(ag.Estimator):
        def compute(self, job):
            job.send(0.1 * job.gradient(job.x))

    def get_warnings(part, **options):
        recipes = ["fedbuff:2", ("fedbuff:2", part)]
        rates = {ag.methods.recipes.parse_recipe("test", recipe).label: 1 for recipe in recipes}
        with pytest.warns(AsgradWarning) as caught:
            ag.compare(
                make_problem(), "sqrt", recipes, stepsizes=rates, jobs=10, seeds=1, **options
            )
        return " ".join(str(item.message) for item in caught)

    text = get_warnings(OneStep(), clients=ag.Clients(concurrency=3))
    assert "has n=1 local steps instead of 10 and has no tuned client learning rate" in text
    assert "ag.Aggregator" in text
    assert "use clients" not in text


@pytest.mark.parametrize(
    "method", ["sync", "fedbuff:size=2", "fedasync:local_stepsize=0.3", "fadas:size=2", "fedavg"]
)
def test_unchanged_rule_takes_the_work_of_its_method(method):
    problem, recipe = make_problem(), (method, Rescaling())
    builtin, own = (
        ag.train(problem, each, 0.1, workers=ag.Virtual("sqrt"), steps=20)
        for each in (method, recipe)
    )
    assert set(own.trace.jobs.work) == {10 if method == "fedavg" else 1}
    assert_allclose(own.model, builtin.model, rtol=1e-10)
    trace = ag.simulate(recipe, "sqrt", n_workers=5, steps=20)
    for given in (None, recipe, trace.header.recipe):
        assert_allclose(ag.replay(trace, problem, 0.1, recipe=given).models[:, 0], own.model)


def test_rule_with_a_stepsize_sends_the_difference_of_one_local_step():
    problem = ag.Problem(gradient=lambda x: x, loss=lambda x: x @ x / 2, x0=[1.0], n_workers=1)
    run = ag.train(problem, Rescaling(stepsize=0.25), 1.0, workers=ag.Virtual("fixed"), steps=2)
    assert run.model.tolist() == [0.75**2]


@pytest.mark.parametrize("method", ["fedbuff:size=2", "fedasync"])
def test_unchanged_rule_ties_with_its_method(method):
    options = {"metric": "loss", "until_time": 20, "seeds": 2, "tune_momentum": False}
    run = ag.compare(make_problem(), "sqrt", [method, (method, Rescaling())], **options)
    assert {outcome.same_as for outcome in run.outcomes()} == {None, method}
    assert len(run.rankings[0].unbeaten) == 2


def test_default_steps_of_clients_reach_the_rule(tmp_path):
    recipe, clients = ("pure", Rescaling()), ag.Clients(stepsize=0.1)
    options = {"clients": clients, "stepsizes": [1.0], "jobs": 5, "seeds": 1}
    run = ag.compare(make_problem(), "sqrt", [recipe], **options)
    assert set(run.trace("", "pure+Rescaling", 0).jobs.work) == {10}
    line = "train --data breast-cancer --workers 2 --on virtual --method pure+Rescaling --lr 1"
    asgrad(*line.split(), "--steps=2", "--clients=stepsize=0.1", "--out", f"{tmp_path}/run")
    assert set(ag.Trace.load(tmp_path / "run/trace").jobs.work) == {10}


def test_resumed_run_keeps_its_local_steps(tmp_path):
    options = {"workers": ag.Virtual("sqrt"), "checkpoints": ag.Checkpoints(tmp_path)}
    ag.train(make_problem(), ("pure", Rescaling(n=10)), 0.1, steps=3, **options)
    run = ag.train(make_problem(), ("pure", Rescaling()), 0.1, steps=6, resume=True, **options)
    assert set(run.trace.jobs.work) == {10}


def test_local_steps_that_only_the_rule_would_take_are_an_error(error_line):
    methods = ["rounds", ("rounds", Rescaling())]
    text = error_line(lambda: ag.compare(make_problem(), "sqrt", methods, until_time=50))
    assert "rounds+Rescaling takes local steps, but rounds takes none" in text
