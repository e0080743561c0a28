"""The contract of `Estimator`: what hooks see, where it runs, and the errors for mistakes."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.engine.replay.buffers import estimate_buffer_bytes
from asgrad.engine.replay.replay import replayed_models
from asgrad.errors import AsgradWarning
from asgrad.recipes import Parts
from asgrad.serving.server.served_recipe import parse_served_recipe
from asgrad.streams import Purpose, stream_key
from support.probing_estimator import Probing, ProbingMessages

pytestmark = pytest.mark.slow

N = 3
PROBLEM = ag.problems.Quadratic(np.linspace(0.1, 1, 6), n_workers=N, heterogeneity=1.0, noise=0.3)


def simulate(recipe, times="exponential", steps=20):
    return ag.simulate(recipe, times, n_workers=N, steps=steps, seed=4)


def make(**members):
    """Return an estimator with the given class members; by default it sends one gradient."""
    members.setdefault("compute", lambda self, job: job.send(job.gradient(job.x)))
    return type("Mine", (ag.Estimator,), members)()


@pytest.mark.parametrize("method", ["pure", "ringleader", "ringmaster:max_delay=1", "rounds"])
@pytest.mark.parametrize(
    "parts",
    [
        "koloskova:drop+top-k:k=2,feedback=true+adam:weight_decay=0.1",
        "cosine:30+qsgd+delay-compensation+download",
    ],
)
def test_other_parts_compose_as_with_accumulation(method, parts):
    def compute(self, job):
        job.send(sum(job.gradient(job.x, k) for k in range(job.work)))

    size = "" if method == "rounds" else "n=2,"  # rounds set the number of local steps
    results = [
        ag.replay(simulate((method, work, parts)), PROBLEM, [0.01, 0.2], threads=1)
        for work in (make(n=2, compute=compute), f"local-steps:{size}stepsize=0")
    ]
    assert_array_equal(results[0].models, results[1].models)


def test_hooks_see_the_documented_values_in_the_documented_order():
    calls = []

    class Recording(ag.Estimator):
        n = 2
        sent = ("previous",)

        def compute(self, job):
            calls.append(("compute", job.worker, job.step, job.stepsize, job.x, job.previous))
            job.send(job.gradient(job.x, 1))

        def receive(self, server, message, job):
            calls.append(("receive", job.worker, job.step, server.step, message, job.previous))
            return 2 * message

        def direction(self, server, total):
            calls.append(("direction", server.step, server.n_workers, server.stepsize, total))
            server.previous = server.x
            return total

    trace = simulate(("buffered:2+step-decay:length=3,factor=0.5", Recording()))
    model = ag.replay(trace, PROBLEM, 0.1).models[:, 0]
    key = stream_key(4, Purpose.GRADIENT)
    models = [PROBLEM.x0]
    expected = []
    for step in range(trace.n_steps):
        total = 0
        for job in trace.contributions.job[trace.contributions.first_step == step]:
            worker = trace.jobs.worker[job]
            read = trace.jobs.read_step[job]
            previous = models[read - 1] if read else np.zeros(6)
            g = PROBLEM.gradient(models[read], worker, trace.jobs.draw[job] + 1, key=key)
            expected.append(("compute", worker, read, 0.1, models[read], previous))
            expected.append(("receive", worker, read, step, g, previous))
            total = total + g
        gamma = 0.1 * 0.5 ** (step // 3)
        expected.append(("direction", step, N, gamma, total))
        models.append(models[-1] - gamma * total)
    assert trace.delays.max() > 1
    assert [call[0] for call in calls] == [call[0] for call in expected]
    for call, reference in zip(calls, expected, strict=True):
        assert_allclose(np.hstack(call[1:]), np.hstack(reference[1:]), atol=1e-14)
    assert_allclose(model, models[-1], atol=1e-14)


def test_lanes_are_independent_even_if_one_diverges_and_raises():
    class Fragile(ProbingMessages):
        def direction(self, server, total):
            if not abs(total).max() < 1e7:
                raise np.linalg.LinAlgError
            return super().direction(server, total)

    trace = simulate(("pure+rand-k:k=3,feedback=true+koloskova", Fragile()), steps=100)
    gammas = [0.01, 50.0, 0.03]
    grid = ag.replay(trace, PROBLEM, gammas, seeds=[1, 2], threads=1, views=True)
    assert list(grid.status) == ["finished", "diverged", "finished"] * 2
    for lane in (0, 2, 5):
        alone = ag.replay(trace, PROBLEM, gammas[lane % 3], seeds=1 + lane // 3)
        assert_array_equal(grid.models[:, lane], alone.models[:, 0])


@pytest.mark.parametrize("hook", ["compute", "receive", "direction"])
def test_local_steps_that_diverge_in_one_job_spare_the_other_stepsizes(hook):
    def check(name, vector):
        return np.asarray_chkfinite(vector) if name == hook else vector

    def compute(self, job):
        y = job.x
        for k in range(job.work):
            y = y - job.stepsize * job.gradient(y, k)
        job.send(check("compute", job.x - y))

    estimator = make(
        n=5,
        compute=compute,
        receive=lambda self, server, message, job: check("receive", message),
        direction=lambda self, server, total: check("direction", total),
    )
    result = ag.replay(simulate(("pure", estimator)), PROBLEM, [0.1, 1e100])
    assert list(result.status) == ["finished", "diverged"]


def test_tables_can_be_swapped():
    def direction(self, server, total):
        server.new, server.old = server.old, server.new
        server.new[0] = total
        return server.old[0]

    shapes = {"new": (1, 6), "old": (1, 6)}
    delayed = make(server_state=tuple(shapes), shapes=lambda *_: shapes, direction=direction)
    x1, x2 = (x.copy() for x in replayed_models(simulate(("sync", delayed)), PROBLEM, 0.1, [1, 2]))
    assert_array_equal(x1, PROBLEM.x0)
    assert_array_equal(x2, ag.replay(simulate("sync", steps=1), PROBLEM, 0.1).models[:, 0])


def test_saved_trace_replays_with_the_users_estimator(tmp_path):
    trace = simulate(("pure", Probing()))
    trace.save(tmp_path / "trace")
    loaded = ag.Trace.load(tmp_path / "trace", recipe=("pure", Probing()))
    assert_array_equal(*(ag.replay(t, PROBLEM, 0.05).models for t in (trace, loaded)))


@pytest.mark.parametrize("recipe", ["page:batch=2", "dasha+rand-k:k=2"])
def test_saved_trace_replays_a_builtin_estimator(recipe, tmp_path):
    trace = simulate(recipe)
    trace.save(tmp_path / "trace")
    loaded = ag.Trace.load(tmp_path / "trace")
    assert_array_equal(*(ag.replay(t, PROBLEM, 0.05).models for t in (trace, loaded)))


@pytest.mark.parametrize(("parts", "model_bytes"), [((), 48), (("download:bf16",), 12)])
def test_links_charge_for_sent_state(parts, model_bytes):
    recipe = ("sync", Probing(), *parts)
    seconds = 3 + (model_bytes + 8 * (6 + N) + 48) / 8  # three gradients, download and upload
    assert simulate(recipe, "fixed+links:bandwidth=8,size=48", 1).step_times[0] == seconds
    run = ag.train(PROBLEM, recipe, 0.1, workers=ag.Virtual("fixed+links:bandwidth=8"), steps=1)
    assert run.trace.step_times[0] == seconds


def test_links_charge_for_sent_state_if_for_workers_is_overridden():
    @dataclass(frozen=True)
    class Sized(ag.Estimator):
        size: int = 0
        sent = ("counts",)

        def for_workers(self, n_workers):
            return replace(self, size=n_workers)

        def shapes(self, dim, n_workers):
            return {"counts": (n_workers,)}

        def compute(self, job):
            job.send(np.full(6, self.size))

    recipe = ("sync", Sized())
    seconds = 1 + (48 + 8 * N + 48) / 8
    trace = simulate(recipe, "fixed+links:bandwidth=8,size=48", 1)
    run = ag.train(PROBLEM, recipe, 1.0, workers=ag.Virtual("fixed+links:bandwidth=8"), steps=1)
    assert trace.step_times[0] == run.trace.step_times[0] == seconds
    assert_allclose(run.model, PROBLEM.x0 - N)
    assert_array_equal(ag.replay(trace, PROBLEM, 1.0).models[:, 0], run.model)


def test_memory_estimate_counts_all_state(error_line):
    def n_bytes(work):
        return estimate_buffer_bytes(PROBLEM, Parts(work=work), 2, "float64", 5, 0)

    worker, server, sent = 12, 6 + N * 6, 6 + N  # 7 values per worker fill two vectors
    assert n_bytes(ProbingMessages()) - n_bytes(None) == 2 * 8 * (N * worker + server + 6 * sent)
    huge = ("pure", make(server_state=("a",), shapes=lambda *_: {"a": (10**7, 10**7)}))
    assert "state of Mine" in error_line(lambda: ag.replay(simulate(huge), PROBLEM, 0.1))
    assert "state of Mine" in error_line(lambda: ag.train(PROBLEM, huge, 0.1, steps=1))


def test_restart_warns():
    trace = simulate("pure+accumulation:2", "exponential+outages:uptime=5,downtime=1")
    with pytest.warns(AsgradWarning, match="workers restart"):
        ag.replay(trace, PROBLEM, 0.01, recipe="dasha")


def test_replay_warns_of_a_dropped_message(no_warnings):
    method = "rennala"
    times = "exponential"
    with pytest.warns(AsgradWarning, match="drops messages"):
        ag.replay(simulate((method, Probing()), times), PROBLEM, 0.01)
    ag.replay(simulate((method, "mvr"), times), PROBLEM, 0.01)  # no worker state, no warning


@pytest.mark.parametrize(
    "call",
    [
        lambda: simulate("d-psgd+mvr"),
        lambda: simulate("choco+mvr"),
        lambda: ag.replay(simulate("d-psgd"), PROBLEM, 0.1, recipe=make(name="mvr")),
        lambda: simulate("pure+mvr+quantize:twice=true"),
        lambda: simulate("pure+mvr+faults:substitute=true"),
        lambda: ag.train(PROBLEM, "pure+mvr", 0.1, workers=ag.SharedMemory(), steps=1),
        lambda: parse_served_recipe("rounds+mvr"),
        lambda: ag.Flower("sync+mvr", N),
    ],
)
def test_unsupported_backends_and_parts_are_rejected(call, error_line):
    assert "must not have the estimator +mvr, since" in error_line(call)


def test_no_theorem_applies(error_line):
    trace = simulate(("sync", make(name="mine")))
    assert "mine" in error_line(lambda: ag.theory.certify(trace, PROBLEM, 0.1))
    assert "mine" in error_line(lambda: ag.theory.expected_error(trace, PROBLEM, 0.1))


def late(mistake):
    """Return a `compute` that makes a mistake only after the run has taken some steps."""
    return lambda self, job: mistake(self, job) if job.step > 2 else job.send(job.x)


def set_and_send(name, value):
    def compute(self, job):
        setattr(job, name, value)
        job.send(job.x)

    return late(compute)


def set_on_server(name, value):
    def direction(self, server, total):
        setattr(server, name, value)
        return total

    return direction


def keep_on_self(self, server, total):
    self.g = total
    return total


def change_own_array(self, server, total):
    self.g[:] = total
    return total


def init_array(self):
    self.g = np.zeros(6)


MISTAKES = {
    "must call job.send": {"compute": late(lambda self, job: job.gradient(job.x))},
    "is called again": {"compute": late(lambda self, job: job.send(job.send(job.x)))},
    "job.send must have shape (6,), got (2,)": {"compute": lambda self, job: job.send(job.x[:2])},
    "got array([0.+1.j": {"compute": lambda self, job: job.send(0 * job.x + 1j)},
    "job.gradient must have shape (6,), got ()": {"compute": lambda self, job: job.gradient(0)},
    "charged for 1 gradient,": {"compute": late(lambda _, job: job.gradient(job.gradient(job.x)))},
    "job.work - 1 = 0, got 1": {"compute": lambda self, job: job.gradient(job.x, 1)},
    "job.h is not declared": {"compute": set_and_send("h", 0)},
    "job.c cannot be assigned": {"compute": set_and_send("c", 0), "sent": ("c",)},
    "h must have shape (6,), got ()": {"compute": set_and_send("h", 0), "worker_state": ("h",)},
    "job has no 'h', only x,": {"compute": late(lambda self, job: job.h)},
    "1 / 0)},`: ZeroDivisionError": {"compute": late(lambda self, job: 1 / 0)},
    "server.g is not declared": {"direction": set_on_server("g", 0)},
    "server.x cannot be assigned": {"direction": set_on_server("x", 0)},
    "direction: the return value must be a real array": {"direction": lambda *_: None},
    "receive: the return value must have shape (6,)": {"receive": lambda *_: 1.0},
    "field 'g'; all workers": {"direction": keep_on_self},
    "read-only; all workers": {"direction": change_own_array, "__init__": init_array},
    "is read-only; all workers": {"direction": change_own_array, "g": np.zeros(6)},
    "sent must be a tuple of names": {"sent": "previous"},
    "got 'step'": {"worker_state": ("step",)},
    "got 'c'": {"worker_state": ("c",), "sent": ("c",)},
    "shapes must name only declared state": {"shapes": lambda *_: {"a": ()}},
    "shape of a must be an integer": {"shapes": lambda *_: {"a": (0.5,)}, "sent": ("a",)},
    "must take the parameters (server, total)": {"direction": lambda self, total: total},
    "n must be an integer >= 1": {"n": 0},
}


@pytest.mark.parametrize("on", ["replay", "virtual", "threads"])
@pytest.mark.parametrize("expected", MISTAKES)
def test_mistake_is_one_clear_error(expected, on, error_line):
    def run():
        recipe = ("pure", make(**MISTAKES[expected]))
        if on == "replay":
            return ag.replay(simulate(recipe), PROBLEM, [0.1, 0.2])
        workers = ag.Threads() if on == "threads" else ag.Virtual("fixed")
        return ag.train(PROBLEM, recipe, 0.1, workers=workers, steps=20)

    text = error_line(run)
    assert text.startswith("Mine")
    assert expected in text


@pytest.mark.parametrize("hook", ["compute", "direction"])
@pytest.mark.parametrize(
    ("create", "change"),
    [
        (dict, lambda state, x: state.update(last=x)),
        (lambda: [np.zeros(6)], lambda state, x: np.add(state[0], x, out=state[0])),
        (lambda: np.random.default_rng(0), lambda state, x: state.random()),
        (lambda: np.random.RandomState(0), lambda state, x: state.random()),
    ],
)
def test_container_or_generator_that_a_hook_changes_is_an_error(create, change, hook):
    def compute(self, job):
        if hook == "compute" and job.step > 2:
            change(self.state, job.x)
        job.send(job.gradient(job.x))

    def direction(self, server, total):
        if hook == "direction" and server.step > 2:
            change(self.state, total)
        return total

    estimator = make(compute=compute, direction=direction, state=create(), constants=[1, np.nan])
    with pytest.raises(ag.AsgradError, match=r"its hooks change self\.state,"):
        ag.replay(simulate(("pure", estimator)), PROBLEM, 0.1)


def test_failing_gradient_loses_only_its_job_and_leaves_the_state():
    class Flaky(ag.Problem):
        n_workers = N
        dim = 6
        evaluates_gradient = False

        def gradient(self, x, worker, draw=0, rng=None):
            if (worker, draw) == (1, 6):
                raise OSError("bad sample")
            return np.full(6, np.nan) if (worker, draw) == (2, 5) else x + rng.normal(size=6)

        def loss(self, x):
            return float(x @ x)

    recipe = ("pure+top-k:k=2,feedback=true", Probing())
    run = ag.train(Flaky(), recipe, 0.05, workers=ag.Virtual("exponential"), steps=30)
    assert run.trace.summary.n_lost == 2
    assert_array_equal(ag.replay(run.trace, Flaky(), 0.05).models[:, 0], run.model)


@pytest.mark.slow
def test_compare_and_sweep_tune_an_estimator(tmp_path):
    @dataclass(frozen=True)
    class Doubled(ag.Estimator):
        name = "doubled"

        def compute(self, job):
            job.send(job.gradient(job.x) * 2)

    def assert_equals_sync_at_twice_the_stepsize(comparison):
        losses = {(c.method, c.stepsize, c.seed): c.loss for c in comparison.cells}
        for seed in (0, 1):
            assert losses["sync+doubled", 0.25, seed] == losses["sync", 0.5, seed]

    methods = ["sync", ("sync", Doubled()), "page"]
    options = {"until_time": 40, "seeds": 2, "stepsizes": [0.25, 0.5], "protocol": "grid"}
    ag.compare(PROBLEM, "sqrt", methods, out=tmp_path / "run", **options)
    assert_equals_sync_at_twice_the_stepsize(ag.Comparison.load(tmp_path / "run", methods=methods))
    sweep = ag.sweep(PROBLEM, methods=methods, vary={"times": ["sqrt", "linear"]}, **options)
    assert len(sweep.points) == 2
    for point in sweep.points:
        assert_equals_sync_at_twice_the_stepsize(point.comparison)
