"""Tests of user-defined problems written in pure Python."""

from __future__ import annotations

import functools

import numpy as np
import pytest
from scipy import special

from asgrad.corrections import DelayCompensation
from asgrad.encoders import Clip
from asgrad.engine.replay import replay
from asgrad.engine.simulation import simulate
from asgrad.experiments import advise, compare
from asgrad.kernels import inlined
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods import ACE, Pure, Rennala, Ringleader, Sync
from asgrad.optimizers import AMSGrad, HeavyBall
from asgrad.problems import Logistic, Problem, Tridiagonal
from asgrad.problems.base import Kernels, Packed
from asgrad.stepsizes import Koloskova
from asgrad.times import Exponential, Linear
from asgrad.training import train

N_WORKERS = 3


class PythonLogistic(Problem):
    """Logistic regression with (λ/2) ‖x‖², as a newcomer would write it."""

    def __init__(self, rows, targets, owners, strength):
        self.shards = [(rows[owners == i], targets[owners == i]) for i in range(N_WORKERS)]
        self.n_workers, self.dim, self.strength = N_WORKERS, rows.shape[1], strength

    def gradient(self, x, worker, draw=0, rng=None):
        rows, targets = self.shards[worker]
        slopes = -targets * special.expit(-targets * (rows @ x))
        return rows.T @ slopes / targets.size + self.strength * x

    def loss(self, x):
        losses = [np.logaddexp(0, -y * (rows @ x)).mean() for rows, y in self.shards]
        return np.mean(losses) + self.strength * x @ x / 2

    def full_gradient(self, x):
        return np.mean([self.gradient(x, i) for i in range(self.n_workers)], axis=0)

    def accuracy(self, x):
        right = [np.sign(rows @ x) == y for rows, y in self.shards]
        return np.concatenate(right).mean()


class PureNoise(Problem):
    """f = 0 with pure noise as gradients; records the noise of each job."""

    n_workers, dim = N_WORKERS, 2

    def __init__(self):
        self.given = {}

    def gradient(self, x, worker, draw=0, rng=None):
        noise = rng.normal(size=2)
        self.given.setdefault((worker, draw), set()).add(tuple(noise))
        return noise

    def loss(self, x):
        return 0.0

    def full_gradient(self, x):
        return np.zeros(2)


@pytest.fixture(scope="module")
def problems() -> tuple[Logistic, PythonLogistic]:
    """The same problem, compiled and in pure Python."""
    rng = np.random.default_rng(0)
    rows, targets = rng.normal(size=(40, 5)), rng.choice([-1.0, 1.0], 40)
    compiled = Logistic(
        (rows, targets), n_workers=N_WORKERS, split="contiguous", regularization=0.05
    )
    return compiled, PythonLogistic(rows, targets, np.repeat(range(N_WORKERS), [14, 13, 13]), 0.05)


@pytest.mark.parametrize(
    ("method", "options"),
    [
        (Pure(), {}),
        (Rennala(batch=2), {"recipe": HeavyBall(0.5)}),
        (Ringleader(), {"recipe": Clip(0.2)}),
        (ACE(), {}),
        (Pure(wait=2), {"recipe": (DelayCompensation(0.5, 0.9), AMSGrad(max_delay=1))}),
        (Pure(), {"recipe": Koloskova(concurrency=1, smoothness=2.0)}),
    ],
)
def test_python_problem_matches_compiled(problems, method, options):
    trace = simulate(method, Exponential(), n_workers=N_WORKERS, steps=40)
    options = {"x0": np.linspace(-1, 1, 5), "evaluations": 40, **options}
    expected, got = (replay(trace, problem, [0.02, 0.5], **options) for problem in problems)
    for name in ("loss", "gradient_norm", "accuracy", "models"):
        np.testing.assert_allclose(getattr(got, name), getattr(expected, name), rtol=1e-10)
    np.testing.assert_array_equal(got.steps, expected.steps)
    assert got.status == expected.status


def test_optional_members_have_defaults():
    problem = PureNoise()
    assert np.isnan(problem.accuracy(np.zeros(2)))
    assert np.isnan(problem.smoothness)
    np.testing.assert_array_equal(problem.x0, np.zeros(2))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"dim": 2.0}, "Unfinished: dim must be an integer, got 2.0"),
        ({"dim": 0}, "Unfinished: dim must be an integer >= 1, got 0"),
        ({"n_workers": 0}, "Unfinished: n_workers must be an integer >= 1, got 0"),
        ({"n_workers": None}, "Unfinished: n_workers must be an integer, got None"),
        (
            {"gradient": lambda self, x: x},
            "gradient must accept the arguments (x, worker, draw, rng)",
        ),
        ({"gradient": lambda self, x, worker, draw, rng: x[:1]}, "of shape (2,), got float64 of"),
        ({"gradient": lambda self, x, worker, draw, rng: x * 1j}, "real numbers of shape (2,)"),
        ({"gradient": lambda self, x, worker, draw, rng: None}, "of shape (2,), got None"),
        ({"gradient": lambda self, x, worker, draw, rng: [[1], []]}, "(2,), got [[1], []]"),
        (
            {"test_loss": lambda self, x: "low"},
            "the result of test_loss must be a number, got 'low'",
        ),
        ({"loss": lambda self, x: None}, "the result of loss must be a number, got None"),
        ({"accuracy": lambda self, x: "good"}, "the result of accuracy must be a number"),
        ({"full_gradient": lambda self, x: x[:1]}, "full_gradient must return real numbers of"),
        ({"x0": [1.0, 2.0, 3.0]}, "Unfinished: x0 must have shape (2,), got (3,)"),
        ({"x0": ["a", "b"]}, "Unfinished: x0 must be an array of numbers"),
        ({"x0": np.array([0.0, np.nan])}, "Unfinished: x0 must be finite"),
    ],
)
def test_invalid_problem_is_reported(changes, message, error_line):
    problem = type("Unfinished", (PureNoise,), changes)()
    assert message in error_line(lambda: train(problem, Pure(), 0.1, steps=5))
    trace = simulate(Pure(), Linear(), n_workers=N_WORKERS, steps=5)
    assert message.split(": ")[-1] in error_line(lambda: replay(trace, problem, 0.1))


class Mutating(PythonLogistic):
    """Modifies the models that it receives and reuses the arrays that it returns."""

    def __init__(self, *data):
        super().__init__(*data)
        self.buffer = np.zeros(self.dim)

    def gradient(self, x, worker, draw=0, rng=None):
        actual = super().gradient(x, worker)
        x *= 0
        return actual

    def loss(self, x):
        actual = super().loss(x)
        x -= 1e3
        self.buffer[:] = -7
        return actual

    def full_gradient(self, x):
        gradients = [PythonLogistic.gradient(self, x, i) for i in range(N_WORKERS)]
        self.buffer[:] = np.mean(gradients, axis=0)
        x += 5
        return self.buffer

    def accuracy(self, x):
        actual = super().accuracy(x)
        x[:] = np.nan
        return actual

    def test_loss(self, x):
        return x.sum()


@pytest.mark.parametrize("stepsizes", [0.1, [0.1, 0.2]])
def test_mutating_problem_gives_same_results(stepsizes):
    rng = np.random.default_rng(0)
    data = rng.normal(size=(40, 5)), rng.choice([-1.0, 1.0], 40), np.arange(40) % 3, 0.05
    trace = simulate(Pure(), Linear(), n_workers=N_WORKERS, steps=30)
    clean, mutating = (
        # One thread, because the reused buffer is not thread-safe.
        replay(trace, make(*data), stepsizes, x0=np.ones(5), threads=1)
        for make in (PythonLogistic, Mutating)
    )
    for name in ("loss", "gradient_norm", "accuracy", "models"):
        np.testing.assert_array_equal(getattr(mutating, name), getattr(clean, name))
    np.testing.assert_allclose(mutating.test_loss[-1], clean.models.sum(axis=0), rtol=1e-14)
    assert np.isnan(clean.test_loss).all()
    run = train(Mutating(*data), Pure(), 0.1, steps=10, x0=np.ones(5))
    again = replay(run.trace, PythonLogistic(*data), 0.1, x0=np.ones(5))
    np.testing.assert_array_equal(run.model, again.models[:, 0])
    assert run.loss[-1] == again.loss[-1, 0]


def test_gradient_norm_is_optional(problems):
    trace = simulate(Pure(), Exponential(), n_workers=N_WORKERS, steps=20)
    plain = problems[1]
    cheap = type("Cheap", (PythonLogistic,), {"evaluates_gradient": False, "full_gradient": None})
    lazy = object.__new__(cheap)
    lazy.__dict__.update(plain.__dict__)
    expected, got = (replay(trace, problem, [0.1, 0.2], evaluations=4) for problem in (plain, lazy))
    for name in ("loss", "accuracy", "models"):
        np.testing.assert_array_equal(getattr(got, name), getattr(expected, name))
    assert np.isnan(got.gradient_norm).all()
    assert got.status == ["finished", "finished"]


class LossOnly(Problem):
    """f_i(x) = ‖x − i‖²/2 − 9, with stochastic gradients but no full gradient."""

    n_workers, dim, evaluates_gradient = N_WORKERS, 2, False

    def gradient(self, x, worker, draw=0, rng=None):
        return x - worker + 0.01 * rng.normal(size=2)

    def loss(self, x):
        return float(np.mean([np.square(x - i).sum() / 2 for i in range(N_WORKERS)])) - 9


def test_problem_without_full_gradient_uses_loss(error_line):
    """The loss may be negative."""
    actual = compare(LossOnly(), "linear", "sync", until_time=60, stepsizes=[0.1], seeds=1)
    assert actual.lines[0].loss < -7.9
    text = error_line(lambda: advise("linear", LossOnly(), stepsizes=[0.1], target=-7.0))
    assert "target must be below the initial loss, -7.333, got -7" in text


def test_full_gradient_defaults_to_mean_of_local(error_line):
    local = {"local_gradient": lambda self, x, worker: x - worker, "evaluates_gradient": True}
    np.testing.assert_array_equal(type("Known", (LossOnly,), local)().full_gradient(np.ones(2)), 0)
    silent = type("Silent", (LossOnly,), {"evaluates_gradient": True})()
    text = error_line(lambda: train(silent, Pure(), 0.1, steps=5))
    assert text.startswith("Silent: this operation needs ∇f, so define full_gradient(x) or local_")


class Failing(PureNoise):
    """Fails at worker 1's third gradient."""

    def gradient(self, x, worker, draw=0, rng=None):
        if (worker, draw) == (1, 2):
            raise ZeroDivisionError("nothing to divide by")
        return super().gradient(x, worker, draw, rng)


def test_failing_gradient_is_reported(error_line):
    """A replay raises; a training run loses the job."""
    message = "failed: ZeroDivisionError: nothing to divide by"
    trace = simulate(Pure(), Linear(), n_workers=N_WORKERS, steps=12)
    text = error_line(lambda: replay(trace, Failing(), 0.1))
    assert text == f"Failing: the gradient of worker 1, draw 2 {message}"
    run = train(Failing(), Sync(), 0.1, steps=5)
    failure = "worker 1, draw 2: ZeroDivisionError: nothing to divide by"
    assert set(run.failures) == {failure}


class FiniteOnly(PureNoise):
    """f = 50 ‖x‖², with methods that reject inf and NaN, as many SciPy functions do."""

    x0 = np.ones(2)

    def gradient(self, x, worker, draw=0, rng=None):
        return 100 * np.asarray_chkfinite(x)

    def loss(self, x):
        return 50 * float(np.square(np.asarray_chkfinite(x)).sum())

    def full_gradient(self, x):
        return self.gradient(x, 0)


def test_error_on_diverged_lane_spares_others():
    trace = simulate(Pure(), Linear(), n_workers=N_WORKERS, steps=300)
    assert replay(trace, FiniteOnly(), [1e-3, 1.0]).status == ["finished", "diverged"]
    assert replay(trace, FiniteOnly(), 1.0, evaluations=0).status == ["diverged"]


def adapted(gradient):
    """Wrap a gradient of (x, worker) so that it accepts (x, worker, draw, rng)."""

    @functools.wraps(gradient)
    def called(self, x, worker, draw, rng):
        return gradient(self, x, worker)

    return called


@pytest.mark.parametrize(
    "gradient",
    [
        adapted(lambda self, x, worker: x),
        lambda self, *arguments: arguments[0],
        staticmethod(lambda x, worker, draw, rng: x),
    ],
)
def test_any_four_argument_callable_is_accepted(gradient):
    problem = type("Own", (PureNoise,), {"gradient": gradient})()
    assert train(problem, Pure(), 0.1, steps=5).trace.n_steps == 5


def test_gradient_without_signature_is_called():
    problem = type("Own", (PureNoise,), {"gradient": staticmethod(max)})()
    with pytest.raises(ValueError, match="truth value of an array"):
        train(problem, Pure(), 0.1, steps=5)


def test_x0_may_be_a_list():
    problem = type("Started", (PureNoise,), {"x0": [1, 2]})()
    assert train(problem, Pure(), 0.1, steps=0).model.tolist() == [1.0, 2.0]


def test_stepsize_rule_reports_missing_smoothness(error_line):
    trace = simulate(Pure(), Linear(), n_workers=N_WORKERS, steps=5)
    text = error_line(lambda: replay(trace, PureNoise(), 0.1, recipe=Koloskova()))
    assert "Koloskova" in text
    assert "smoothness=..." in text


def test_rng_depends_on_seed_worker_and_draw():
    trace = simulate(Pure(), Linear(), n_workers=N_WORKERS, steps=12)
    problem = PureNoise()
    many = replay(trace, problem, [0.1, 0.2], seeds=[3])
    replay(trace, problem, 0.3, seeds=[3])
    # For one seed, a job gets the same noise in every lane and run, and different jobs get
    # different noise. Another seed changes all of it.
    assert all(len(noises) == 1 for noises in problem.given.values())
    assert len(set.union(*problem.given.values())) == len(problem.given) >= 12
    np.testing.assert_allclose(many.models[:, 1], 2 * many.models[:, 0], rtol=1e-12)
    before = set.union(*problem.given.values())
    problem.given.clear()
    replay(trace, problem, 0.1, seeds=[4])
    assert not before & set.union(*problem.given.values())


def test_job_noise_is_independent_of_method():
    problem = PureNoise()
    for method in (Pure(), Rennala(batch=2), Ringleader()):
        replay(simulate(method, Linear(), n_workers=N_WORKERS, steps=12), problem, 0.1, seeds=5)
    assert all(len(noises) == 1 for noises in problem.given.values())


def test_replay_uses_gradient_key_of_seed():
    # One worker and one step: x_1 = x_0 − γ g, g that of worker 0, draw 0 and the seed's key.
    problem = Tridiagonal(6, n_workers=1, noise=0.5)
    trace = simulate(Pure(), Linear(), n_workers=1, steps=1)
    result = replay(trace, problem, 0.25, seeds=8)
    g = problem.gradient(problem.x0, 0, 0, key=stream_key(8, Purpose.GRADIENT))
    np.testing.assert_allclose(result.models[:, 0], problem.x0 - 0.25 * g, rtol=0, atol=1e-15)


def test_x0_and_smoothness_may_be_instance_attributes():
    """A step of 1/(2 L) = 1/8 along g(x) = x removes an eighth of x_0."""

    class Custom(PureNoise):
        def __init__(self):
            super().__init__()
            self.x0, self.smoothness = np.full(2, 3.0), 4.0

        def gradient(self, x, worker, draw=0, rng=None):
            return x

    own = Custom()
    trace = simulate(Pure(), Linear(), n_workers=N_WORKERS, steps=1)
    actual = replay(trace, own, 1 / (2 * own.smoothness))
    assert actual.models[:, 0].tolist() == [3 * (1 - 1 / 8)] * 2
    assert own.x0.tolist() == [3.0, 3.0]


class Spawning(PureNoise):
    """Draws from both the given generator and a child spawned from it."""

    def gradient(self, x, worker, draw=0, rng=None):
        (child,) = rng.spawn(1)
        return rng.normal(size=2) + child.normal(size=2)


def test_all_lanes_get_same_noise():
    """With f = 0 a model is −γ times the summed noise, which is exact for powers of two."""
    trace = simulate(Pure(), Linear(), n_workers=N_WORKERS, steps=7)
    models = replay(trace, Spawning(), [0.25, 0.5, 1.0]).models
    alone = replay(trace, Spawning(), 0.25).models[:, 0]
    np.testing.assert_array_equal(models, np.outer(alone, [1.0, 2.0, 4.0]))


class Uncompiled(Tridiagonal):
    """A compiled problem whose kernels are plain Python functions."""

    def kernels(self):
        return Kernels(lambda *_: None, lambda *_: None)


def test_uncompiled_kernels_are_rejected(error_line):
    trace = simulate(Pure(), Linear(), n_workers=N_WORKERS, steps=1)
    message = error_line(lambda: replay(trace, Uncompiled(3, n_workers=N_WORKERS), 0.1))
    assert "Decorate it with @inlined" in message


@inlined
def allocating(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """An invalid kernel that allocates an array."""
    out[:] = x - 1.0


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"kernels": lambda self: Kernels(allocating, allocating)}, "this allocates an array"),
        (
            {"pack": lambda self, dtype: Packed(np.ones(3, dtype), *np.ones((2, 1), int))},
            "indices must be a 1-D int32 array, got int64 of shape (1,).",
        ),
        ({"pack": lambda self, dtype: None}, "pack(dtype) must return a Packed, got None."),
        ({"kernels": lambda self: None}, "must return Kernels(gradient, evaluation), got None."),
        (
            {"kernels": lambda self: Kernels(None, None)},
            "got Kernels(gradient=None, evaluation=None, sparse=None).",
        ),
        ({"kernels": Problem.kernels}, "must return Kernels(gradient, evaluation)"),
    ],
)
def test_invalid_compiled_problem_fails_alike_in_train_and_replay(changes, message, error_line):
    problem = type("Unfinished", (Tridiagonal,), changes)(3, n_workers=N_WORKERS)
    trace = simulate(Pure(), Linear(), n_workers=N_WORKERS, steps=1)
    text = error_line(lambda: train(problem, Pure(), 0.1, steps=1))
    assert message in text
    assert text == error_line(lambda: replay(trace, problem, 0.1))
