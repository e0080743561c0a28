"""Gradients that wait for a step are summed whenever that leaves the result unchanged."""

from __future__ import annotations

import tracemalloc

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay.gradient_table import table_refresh_period
from asgrad.training.server.server import ParameterServer
from asgrad.training.server.updates import ModelUpdater

pytestmark = pytest.mark.slow

DIM = 20_000
RUN = {"concurrency": 3.0, "smoothness": 4.0}


def make_server(recipe: ag.Recipe, n_workers: int) -> ParameterServer:
    problem = ag.problems.Tridiagonal(DIM, n_workers=n_workers)
    method_init = recipe.method.begin(n_workers, 0)
    updater = ModelUpdater(problem, recipe, method_init, np.ones(DIM), 0.1, "float64", RUN)
    return ParameterServer(recipe.method, method_init, n_workers, updater)


def memory_growth(server: ParameterServer, n_arrivals: int) -> float:
    """Return the memory growth, in model sizes, after arrivals from worker 0 only."""
    jobs = {job.worker: job for job in server.start(0.0).assigned}
    tracemalloc.start()
    for arrival_time in range(n_arrivals):
        gradient = np.full((DIM, 1), 1.0 + arrival_time)
        for job in server.arrive(jobs[0], gradient, float(arrival_time)).assigned:
            jobs[job.worker] = job
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return held / (8 * DIM)


@pytest.mark.parametrize("rule", ["", "+polynomial", "+koloskova"])
@pytest.mark.parametrize("method", ["ringleader", "malenia", "rennala:batch=1000"])
def test_waiting_gradients_take_constant_memory(method, rule):
    """All gradients are computed at x_0, so they share one stepsize factor and one sum."""
    server = make_server(ag.methods.recipes.parse_recipe("test", method + rule), 3)
    assert memory_growth(server, 200) < 3
    assert server.n_steps == 0


def test_delay_adaptive_rule_keeps_one_sum_per_version():
    """Worker 2 fills the spare table: two of its jobs read x_1, and the others x_2."""
    server = make_server(ag.methods.recipes.parse_recipe("test", "ringleader+polynomial"), 3)
    jobs = {job.worker: job for job in server.start(0.0).assigned}
    for arrival_time, worker in enumerate([0, 1, 2, 2, 1, *[2] * 20]):
        gradient = np.full((DIM, 1), 1.0)
        for job in server.arrive(jobs[worker], gradient, float(arrival_time)).assigned:
            jobs[job.worker] = job
    state = server.snapshot().arrays()
    assert server.n_steps == 2
    assert state["sum_steps"].tolist() == [1, 2]
    assert state["sums"][:, 0, 0].tolist() == [2.0, 19.0]
    assert state["gradients"].size == 0


def test_correction_keeps_gradients_separate():
    server = make_server(
        ag.methods.recipes.parse_recipe("test", "ringleader+delay-compensation"), 3
    )
    assert 50 <= memory_growth(server, 50) < 53


class Mixed(ag.Method):
    """Holds gradients in both used and fresh table entries, and sometimes clears one."""

    name = "mixed"

    def n_entries(self, n_workers):
        return 2

    def start(self, server):
        self.count = 0
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        self.count += 1
        entry = self.count // 5 % 2
        if self.count % 4 == 3:
            server.apply(0.3)
        else:
            server.hold(entry)
        if self.count % 11 == 10:
            server.clear(1 - entry)
        if self.count % 3 == 2:
            server.weigh(entry, 0.2 + 0.1 * (self.count % 2))
        if self.count % 3 == 0:
            server.take_step()
        server.assign(worker)


@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("rule", [(), ("koloskova",), ("polynomial",), ("delay-compensation",)])
def test_sums_match_replay_across_checkpoints(rule, dtype, tmp_path):
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 7), n_workers=3, noise=0.5)
    options = {"dtype": dtype, "workers": ag.Virtual("normal"), "evaluate_every": None}
    recipe = (Mixed(), *rule)
    run = ag.train(problem, recipe, 0.05, steps=60, **options)
    replayed = ag.replay(run.trace, problem, 0.05, dtype=dtype, recipe=recipe)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    for steps in (7, 20, 41, 60):
        saving = {"checkpoints": ag.Checkpoints(tmp_path / "kept")}
        resumed = ag.train(
            problem, recipe, 0.05, steps=steps, resume=steps > 7, **saving, **options
        )
    np.testing.assert_array_equal(resumed.model, run.model)
    assert resumed.trace.equals(run.trace)


def test_dropped_gradients_do_not_split_sum():
    """A replay computes dropped gradients for the encoder, between those of a batch."""
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 7), n_workers=5, noise=0.5)
    recipe = "rennala:batch=6+mishchenko:nonconvex,smoothness=23+top-k:k=2,feedback=true"
    workers = ag.Virtual("exponential")
    run = ag.train(problem, recipe, 0.05, workers=workers, steps=40, evaluate_every=None)
    jobs = run.trace.jobs
    assert (jobs.fate == ag.trace.JobStatus.DROPPED).sum() > 40
    replayed = ag.replay(run.trace, problem, 0.05)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)


@pytest.mark.parametrize("method", ["ace", "ringleader"])
def test_table_refresh_matches_replay(method):
    assert [table_refresh_period(n) for n in (1, 64, 70, 1000)] == [256, 256, 280, 4000]
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 7), n_workers=70, noise=0.5)
    workers = ag.Virtual(ag.times.Fixed([1.0] * 6 + [5.0] * 64))
    run = ag.train(problem, method, 0.05, workers=workers, evaluate_every=None, steps=330)
    replayed = ag.replay(run.trace, problem, 0.05)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    assert run.trace.n_steps == 330


def test_subclass_of_constant_with_its_own_factors_warns():
    class Shrinking(ag.stepsizes.Constant):
        kernel = ag.stepsizes.Koloskova.kernel

        def parameters(self, run):
            return np.ones(3)

    with pytest.warns(ag.errors.AsgradWarning, match="Shrinking: .* factor of the oldest"):
        make_server(ag.Recipe(ag.methods.Buffered(2), stepsize=Shrinking()), 3)
