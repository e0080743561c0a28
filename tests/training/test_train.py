"""`train`: recorded traces, bit-for-bit replay, limits and callbacks."""

from __future__ import annotations

import threading
import time
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.catalog import catalogue
from asgrad.trace import JobStatus
from asgrad.training import StopReason, evaluation
from asgrad.training.snapshot import Snapshot
from support.server_methods import SERVER_METHODS

pytestmark = pytest.mark.slow

METHODS = [cls() for cls in SERVER_METHODS.values() if cls is not ag.methods.LocalSGD] + [
    ag.methods.LocalSGD(n=2, least=1),  # 50 local steps would diverge at this stepsize
    ag.methods.Pure(wait=2),
    ag.methods.Shuffled(once=True, wait=2),
    ag.methods.Ringmaster(max_delay=2, stop_stale=True),
    ag.methods.Rennala(batch=5, stop_stale=True),
]


def quadratic(noise: float = 0.1) -> ag.Problem:
    return ag.problems.Quadratic(
        np.linspace(0.1, 1.0, 20), n_workers=3, heterogeneity=1.0, noise=noise
    )


def check_job_accounting(trace: ag.Trace) -> None:
    """Check that each job has one status, and that exactly the applied jobs contribute."""
    jobs = trace.jobs
    counts = [int((jobs.fate == fate).sum()) for fate in JobStatus]
    assert sum(counts) == trace.n_jobs
    keys = set(zip(jobs.worker.tolist(), jobs.draw.tolist(), strict=True))
    assert len(keys) == trace.n_jobs
    assert set(trace.contributions.job.tolist()) == set(
        np.flatnonzero(jobs.fate == JobStatus.APPLIED).tolist()
    )


@pytest.mark.quick
@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.label)
def test_thread_run_replays_bit_for_bit(method, dtype, tmp_path):
    """The stepsize rule needs τ_C, which a run on threads takes from its initial jobs."""
    problem = quadratic()
    recipe = ag.Recipe(
        method, stepsize=ag.stepsizes.Koloskova(), optimizer=ag.optimizers.HeavyBall(0.5)
    )
    run = ag.train(problem, recipe, 0.05, steps=150, seed=4, dtype=dtype)
    assert run.status == StopReason.STEPS
    assert run.trace.n_steps == 150
    check_job_accounting(run.trace)
    run.trace.save(tmp_path / "trace")
    replayed = ag.replay(ag.Trace.load(tmp_path / "trace"), problem, 0.05, dtype=dtype)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    assert replayed.gradient_norm[-1, 0] == run.gradient_norm[-1]
    assert run.model.dtype == dtype


@pytest.mark.quick
@pytest.mark.parametrize(
    "rule", [ag.stepsizes.Mishchenko(), ag.stepsizes.Koloskova(stale="drop", concurrency=2)]
)
def test_delay_adaptive_rules_replay_bit_for_bit(rule):
    problem = quadratic()
    recipe = ag.Recipe(ag.methods.Pure(), stepsize=rule, encoder=ag.encoders.Clip(0.5))
    workers = ag.Threads(slowdown=[1.0, 1.0, 6.0])
    run = ag.train(problem, recipe, 0.1, steps=200, workers=workers)
    assert run.trace.header.recipe == f"pure+{rule.label}+clip:threshold=0.5"
    for spec in (None, recipe, recipe.label):
        replayed = ag.replay(run.trace, problem, 0.1, recipe=spec)
        np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    plain = ag.replay(run.trace, problem, 0.1, recipe="pure")
    assert (plain.models[:, 0] != run.model).any()


class Growing(ag.Method):
    """Starts with one job and adds one per arrival, up to six in flight."""

    def start(self, server):
        self.flying = 1
        server.assign(0)

    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()
        server.assign(worker)
        if self.flying < 6:
            server.assign(worker)
            self.flying += 1


def test_run_constants_are_stored_in_trace(tmp_path):
    """Koloskova's rule scales a gradient of delay 5 with τ_C = 1, but not with τ_C = 6."""
    problem = quadratic()
    recipe = (Growing(), ag.stepsizes.Koloskova())
    run = ag.train(problem, recipe, 0.2, steps=60, seed=4)
    assert run.trace.summary.tau_max == 5
    assert run.trace.header.recipe == "Growing+koloskova"
    assert run.trace.header.constants == {"smoothness": problem.smoothness, "concurrency": 1}
    assert run.trace.summary.tau_c == 6
    run.trace.save(tmp_path / "trace")
    loaded = ag.Trace.load(tmp_path / "trace")
    for options in ({}, {"recipe": recipe}, {"recipe": "koloskova"}):
        replayed = ag.replay(loaded, problem, 0.2, **options)
        np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    unbound = ag.replay(run.trace, problem, 0.2, recipe="koloskova:concurrency=6")
    assert np.abs(unbound.models[:, 0] - run.model).max() > 1e-3


def test_virtual_run_uses_simulated_concurrency(tmp_path):
    problem, recipe = quadratic(), (Growing(), ag.stepsizes.Koloskova())
    options = {"workers": ag.Virtual("linear"), "seed": 4, "evaluate_every": None}
    run = ag.train(problem, recipe, 0.2, steps=60, **options)
    assert run.trace.header.constants == {"smoothness": problem.smoothness, "concurrency": 6}
    trace = ag.simulate(recipe, "linear", n_workers=3, steps=60, seed=4)
    replayed = ag.replay(trace, problem, 0.2)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    saving = {"checkpoints": ag.Checkpoints(tmp_path), **options}
    first = ag.train(problem, recipe, 0.2, steps=3, **saving)
    assert first.trace.header.constants["concurrency"] == 4
    longer = ag.train(problem, recipe, 0.2, steps=60, resume=True, **saving)
    assert longer.trace.header.constants == first.trace.header.constants
    replayed = ag.replay(longer.trace, problem, 0.2)
    np.testing.assert_array_equal(replayed.models[:, 0], longer.model)


def test_virtual_run_stops_when_all_workers_leave():
    """`simulate` rejects this run, so τ_C falls back to the number of initial jobs."""
    times = (
        ag.times.Fixed(1.0),
        ag.times.ScheduledOutages([0, 1, 2], [3.5, 3.5, 3.5], [np.inf] * 3),
    )
    run = ag.train(quadratic(), "sync+koloskova", 0.2, workers=ag.Virtual(times), steps=20)
    assert run.status == StopReason.TOO_FEW_WORKERS
    assert run.trace.n_steps == 3
    assert run.trace.header.constants["concurrency"] == 3


def test_settings_include_recipe_and_run_constants():
    problem = quadratic()
    run = ag.train(problem, "pure+mishchenko", 0.1, steps=3)
    assert run.settings["recipe"] == "pure+mishchenko"
    assert run.settings["n_workers"] == run.trace.header.constants["n_workers"] == 3
    assert ag.train(problem, "pure", 0.1, steps=3).trace.header.constants == {}


def test_replay_takes_missing_constants_from_trace():
    problem = quadratic()
    run = ag.train(problem, "pure", 0.1, steps=100)
    what_if = ag.replay(run.trace, problem, 0.1, recipe="koloskova")
    tau_c = run.trace.summary.tau_c
    explicit = ag.replay(run.trace, problem, 0.1, recipe=f"koloskova:concurrency={tau_c}")
    np.testing.assert_array_equal(what_if.models, explicit.models)


@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("method", ["pure", "pure:wait=2", "ringleader"])
@pytest.mark.parametrize(
    "optimizer", [*sorted(catalogue(ag.optimizers).keys() - {"torch"}), "amsgrad:max_delay=1"]
)
def test_optimizers_replay_bit_for_bit(optimizer, method, dtype):
    problem = quadratic()
    run = ag.train(problem, f"{method}+{optimizer}", 0.5, steps=60, dtype=dtype)
    replayed = ag.replay(run.trace, problem, 0.5, dtype=dtype)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)


@pytest.mark.parametrize("rule", ["polynomial", "hinge:max_delay=1", "fleet"])
def test_delay_only_rules_replay_bit_for_bit(rule):
    problem = quadratic()
    run = ag.train(problem, f"random+{rule}", 0.1, steps=60)
    replayed = ag.replay(run.trace, problem, 0.1)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)


def test_softmax_replays_bit_for_bit():
    problem = ag.problems.Softmax(
        "digits", n_workers=3, split="label", batch=16, regularization=0.01
    )
    run = ag.train(problem, ag.methods.Random(), 0.05, steps=100, seed=1)
    replayed = ag.replay(run.trace, problem, 0.05)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    assert run.accuracy[-1] == replayed.accuracy[-1, 0]


def test_one_worker_is_sequential_sgd():
    problem = ag.problems.Tridiagonal(6, n_workers=1, noise=0.1)
    run = ag.train(problem, ag.methods.Pure(), 0.2, steps=50, seed=9)
    from asgrad.kernels.random import Purpose, stream_key

    key = stream_key(9, Purpose.GRADIENT)
    x = problem.x0
    for draw in range(50):
        x = x - 0.2 * problem.gradient(x, 0, draw, key=key)
    np.testing.assert_allclose(run.model, x, rtol=1e-12)


def test_limits_and_callbacks():
    problem = quadratic()
    seen: dict[str, list] = {"steps": [], "jobs": [], "evaluations": []}
    run = ag.train(
        problem, ag.methods.Sync(), 0.1, jobs=30,
        on_step=lambda step, now: seen["steps"].append(step),
        on_arrival=lambda job: seen["jobs"].append(job.row),
        on_evaluation=lambda step, now, loss, norm: seen["evaluations"].append(step),
    )  # fmt: skip
    assert run.status == StopReason.JOBS
    assert seen["steps"] == list(range(run.trace.n_steps)) == list(range(10))
    assert len(seen["jobs"]) == 30
    assert seen["evaluations"] == run.steps.tolist()
    assert run.steps[0] == 0
    assert run.steps[-1] == 10
    by_time = ag.train(problem, ag.methods.Pure(), 0.1, until_time=0.1)
    assert by_time.status == StopReason.TIME
    assert by_time.trace.header.end_time >= 0.1
    reached = ag.train(
        quadratic(noise=0.0), ag.methods.Sync(), 1.0, target=0.5, evaluate_every=0.01,
        until_time=60,
    )  # fmt: skip
    assert reached.status == StopReason.TARGET
    assert reached.gradient_norm[-1] <= 0.5


def test_evaluations_take_at_most_quarter_of_time(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(evaluation, "time", SimpleNamespace(monotonic=lambda: clock.now))
    problem = quadratic()
    evaluator = evaluation.Evaluator(
        problem, "float64", [], lambda step, now, *_: setattr(clock, "now", 10.0)
    )
    evaluator.submit(0, 0.0, Snapshot({"models": problem.x0[None, :, None]}, {}, [0]))
    evaluator.close()
    assert [evaluator.busy for clock.now in (10.0, 39.0, 41.0)] == [True, True, False]


def test_callback_gets_positional_then_named_arguments():
    problem = ag.problems.Softmax("digits", n_workers=2, batch=8, test=0.2)
    seen: list[tuple] = []
    callbacks = (
        lambda step, now, loss, norm, accuracy, test_loss: seen.append((accuracy, test_loss)),
        lambda step, now, loss, norm, test_loss=None: seen.append((test_loss,)),
        lambda *four: seen.append(four[4:]),
    )
    for names, callback in zip(
        (("accuracy", "test_loss"), ("test_loss",), ()), callbacks, strict=True
    ):
        run = ag.train(problem, "pure", 0.1, steps=5, on_evaluation=callback)
        columns = [getattr(run, name).tolist() for name in names]
        assert seen == (list(zip(*columns, strict=True)) or [()] * run.steps.size)
        seen.clear()


def test_callback_may_name_any_arguments(error_line):
    seen: list[Any] = []

    def any_two(model, step, scale=10):
        seen.append((scale * step, model.shape))

    run = ag.train(quadratic(), "pure", 0.1, steps=5, on_evaluation=any_two)
    assert seen == [(10 * step, run.model.shape) for step in run.steps]
    ag.train(quadratic(), "pure", 0.1, steps=5, on_evaluation=lambda **all: seen.append(all))
    names = ["step", "time", "loss", "gradient_norm", "accuracy", "test_loss", "model"]
    assert list(seen[-1]) == names
    assert seen[-1]["step"] == 5

    def keras(epoch, logs):
        seen.clear()

    text = error_line(lambda: ag.train(quadratic(), "pure", 0.1, steps=5, on_evaluation=keras))
    assert "must be among step, time, loss" in text
    assert "got (epoch, logs)" in text
    assert seen


def test_evaluation_can_be_disabled():
    problem = quadratic()
    seen: list[int] = []
    run = ag.train(
        problem, ag.methods.Pure(), 0.1, steps=50, evaluate_every=None,
        on_evaluation=lambda step, *values: seen.append(step),
    )  # fmt: skip
    assert not seen
    assert run.steps.size == run.loss.size == run.accuracy.size == run.test_loss.size == 0
    replayed = ag.replay(run.trace, problem, 0.1, evaluations=0)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)


def test_nan_gradient_norm_means_divergence():

    class Broken(ag.Problem):
        """f = 0, with a full gradient that is not finite away from x_0."""

        n_workers, dim = 2, 2

        def gradient(self, x, worker, draw=0, rng=None):
            return np.ones(2)

        def loss(self, x):
            return 0.0

        def full_gradient(self, x):
            return x / 0 if x.any() else x

    with np.errstate(all="ignore"):
        run = ag.train(Broken(), ag.methods.Sync(), 0.1, steps=5)
        assert run.status == StopReason.DIVERGED
        assert ag.replay(run.trace, Broken(), 0.1).status == ["diverged"]


def test_cancelled_job_does_not_finish_its_sleep():

    class Seen(ag.Problem):
        """Worker 0 waits until worker 2 has started all earlier draws."""

        n_workers, dim, begun = 3, 2, 0

        def gradient(self, x, worker, draw=0, rng=None):
            self.begun += worker == 2
            while worker == 0 and self.begun < draw:
                time.sleep(0.001)
            return x

        def loss(self, x):
            return float(x @ x) / 2

        def full_gradient(self, x):
            return x

    workers = ag.Threads(sleep=ag.times.Fixed(scale=[0.0, 0.0, 1000.0]))
    problem = Seen()
    run = ag.train(problem, ag.methods.MSync(m=2), 0.1, steps=30, until_time=60.0, workers=workers)
    assert (run.status, run.trace.n_steps) == ("steps", 30)
    assert problem.begun >= 29


def test_threads_end_with_run():
    before = set(threading.enumerate())
    seen: set[str] = set()
    ag.train(
        quadratic(), ag.methods.Pure(), 0.1, steps=20,
        on_step=lambda step, now: seen.update(t.name for t in threading.enumerate()),
    )  # fmt: skip
    assert {"asgrad-0", "asgrad-1", "asgrad-2", "asgrad-evaluation"} <= seen
    for thread in set(threading.enumerate()) - before:
        thread.join(10)
        assert not thread.is_alive()


def test_numpy_floats_are_accepted_as_times():
    times = {"until_time": np.float32(0.01), "evaluate_every": np.float32(0.005)}
    assert ag.train(quadratic(), "pure", 0.1, **times).status == "time"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "give a limit"),
        ({"steps": -1}, "steps must be an integer >= 0"),
        ({"steps": 5, "stepsize": 0.0}, "stepsize must be finite and > 0"),
        ({"steps": 5, "evaluate_every": 0.0}, "evaluate_every must be finite and > 0"),
        ({"target": 1.0, "evaluate_every": None}, "a target requires evaluations"),
        ({"steps": 5, "dtype": "int8"}, "unknown dtype 'int8'"),
        ({"steps": 5, "max_nonfinite": 1.5}, "max_nonfinite must be an integer, got 1.5"),
        ({"steps": 5, "workers": ag.Threads(slowdown=[1.0])}, "one number for each of the 3"),
        ({"steps": 5, "method": ag.methods.Pure(wait=9)}, "wait must be at most 3"),
    ],
)
def test_invalid_arguments_are_rejected(options, message):
    options = {"method": ag.methods.Pure(), "stepsize": 0.1, **options}
    with pytest.raises(ag.AsgradError, match=message):
        ag.train(quadratic(), options.pop("method"), options.pop("stepsize"), **options)
