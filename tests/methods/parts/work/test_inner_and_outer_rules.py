"""An `Aggregator` on the messages of another part."""

from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag

TIMES = "fixed:1,1.37,2.93"


@dataclass(frozen=True)
class Signs(ag.work.LocalEstimator):
    worker_state = ("m",)
    keep: float = 0.5

    def compute(self, job):
        y = job.x
        for k in range(job.work):
            job.m = self.keep * job.m + job.gradient(y, k)
            y = y - self.stepsize * np.sign(job.m)
        job.send(job.x - y)


@dataclass(frozen=True)
class Ahead(ag.Aggregator):
    server_state = ("m",)
    clip: float = 0.02

    def receive(self, server, message, job):
        return message.clip(-self.clip, self.clip) / (1 + server.step - job.step)

    def direction(self, server, total):
        server.m = 0.5 * server.m + total
        return server.m

    def start_model(self, server):
        return server.x - 0.1 * server.m

    def tuning_range(self, n_workers):
        return ag.methods.TuningRange("clip", [0.01, 0.1])


@pytest.fixture(scope="module")
def problem():
    return ag.problems.Softmax("digits", n_workers=3, split="label", batch=None)


def take_sign_steps(gradient, y, state):
    for _ in range(3):
        state["m"] = 0.5 * state.get("m", 0) + gradient(y)
        y = y - 0.01 * np.sign(state["m"])
    return y


def take_adam_step(gradient, y, state):
    return y - 0.01 * gradient(y) / (abs(gradient(y)) + 1e-8)


def take_sgd_steps(gradient, y, state):
    for _ in range(10):
        y = y - 0.01 * gradient(y)
    return y


@pytest.mark.parametrize(
    ("work", "take_steps"),
    [
        (Signs(n=3, stepsize=0.01), take_sign_steps),
        ("local-adam:n=1,stepsize=0.01,pseudo_gradient=true", take_adam_step),
        ("local-steps", take_sgd_steps),
        ("accumulation:n=2", lambda gradient, y, state: y - 2 * gradient(y)),
    ],
)
def test_runs_equal_a_loop(problem, work, take_steps, tmp_path):
    recipe, options = ("pure", work, Ahead()), {"workers": ag.Virtual(TIMES)}
    options["checkpoints"] = ag.Checkpoints(tmp_path)
    ag.train(problem, recipe, 0.5, steps=4, **options)
    run = ag.train(problem, recipe, 0.5, steps=9, resume=True, **options)
    jobs, x, m, starts, states = run.trace.jobs, problem.x0, 0, [problem.x0], [{}, {}, {}]
    for step, row in enumerate(np.argsort(jobs.arrival_time)[:9]):
        worker, start = jobs.worker[row], starts[jobs.read_step[row]]
        y = take_steps(lambda y, i=worker: problem.gradient(y, i), start, states[worker])
        m = 0.5 * m + (start - y).clip(-0.02, 0.02) / (1 + step - jobs.read_step[row])
        x = x - 0.5 * m
        starts.append(x - 0.1 * m)
    assert abs(run.model - x).max() < 1e-9
    assert np.array_equal(ag.replay(run.trace, problem, [0.5, 0.1]).models[:, 0], run.model)


@pytest.mark.slow
def test_comparison_tunes_both_rules(problem):
    methods = {"Ours": ("pure", Signs(n=2), Ahead())}
    result = ag.compare(problem, TIMES, methods, steps=12, seeds=1, stepsizes=[0.5], metric="loss")
    (chosen,) = result.tuning.settings
    assert {item.partition("=")[0] for item in chosen.parameter.split(",")} == {
        "Signs.stepsize", "clip",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("recipe", "text"),
    [
        (("sync", "scaffold", Ahead()), "both define the server's rule"),
        (("sync", Signs(), Ahead(n=3)), "n=3 of Ahead would be ignored"),
        (("sync", Ahead(), Ahead()), "only one aggregator"),
    ],
)
def test_conflicts_are_errors(recipe, text):
    with pytest.raises(ag.AsgradError, match=text):
        ag.simulate(recipe, TIMES, n_workers=3, steps=2)


@pytest.mark.parametrize(
    ("recipe", "take_steps"),
    [
        (
            ag.Recipe(ag.methods.Sync(), work=ag.work.LocalSteps(), aggregator=Ahead()),
            take_sgd_steps,
        ),
        ((ag.Recipe(ag.methods.Sync(), work=Signs(n=3, stepsize=0.01)), Ahead()), take_sign_steps),
    ],
)
def test_recipe_objects_combine_like_tuples(problem, recipe, take_steps):
    x = problem.x0
    models = [take_steps(lambda y, i=i: problem.gradient(y, i), x, {}) for i in range(3)]
    expected = x - 0.5 * (x - models).clip(-0.02, 0.02).mean(axis=0)
    trace = ag.simulate(recipe, TIMES, n_workers=3, steps=1)
    assert abs(ag.replay(trace, problem, 0.5).models[:, 0] - expected).max() < 1e-9
