"""Recipe keywords, transforms, stepsize rules and optimizers in the style of release cab5d88."""

import inspect

import numpy as np
import pytest

import asgrad as ag
from asgrad.kernels import compiled, inlined
from asgrad.stepsizes.base import FACTOR

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated; use :DeprecationWarning")

STEPSIZE = 0.1


class Quadratic(ag.Problem):
    """f_i(x) = ‖x − i − 1‖²/2, with unknown smoothness."""

    dim, n_workers = 2, 3

    def gradient(self, x, worker, draw=0, rng=None):
        return x - worker - 1

    def loss(self, x):
        return float(np.mean([((x - i - 1) ** 2).sum() / 2 for i in range(3)]))

    def full_gradient(self, x):
        return x - 2


@pytest.fixture(scope="module")
def trace():
    return ag.simulate("pure", "linear", n_workers=3, steps=20)


def expected_model(trace, direction):
    """Run asynchronous SGD in NumPy, with `direction(g, x_read, x_now, step, delay)`."""
    models = [np.zeros(2)]
    for step, job in enumerate(trace.contributions.job):
        read = trace.jobs.read_step[job]
        g = models[read] - trace.jobs.worker[job] - 1
        d = direction(g, models[read], models[-1], step, step - read)
        models.append(models[-1] - STEPSIZE * d)
    return models[-1]


def assert_replays(trace, direction, **keywords):
    model = ag.replay(trace, Quadratic(), STEPSIZE, **keywords).models[:, 0]
    np.testing.assert_allclose(model, expected_model(trace, direction), rtol=1e-12)


@compiled(FACTOR)
def _damp(parameters, stepsize, delay):
    return 1.0 / (1.0 + delay / parameters[0])


def make_old_rule():
    class Damped(ag.stepsizes.Stepsize):
        kernel = _damp

        def parameters(self, smoothness, concurrency, n_workers):
            return np.array([concurrency + n_workers], float)

    return Damped()


@pytest.mark.parametrize("keyword", ["method_stepsize", "transform", "optimizer"])
def test_part_keyword_warns_and_is_hidden(trace, keyword):
    with pytest.warns(DeprecationWarning, match=rf"replay\({keyword}=\).*recipe=") as caught:
        assert_replays(trace, lambda g, *_: g, **{keyword: None})
    assert caught[0].filename == __file__
    assert keyword not in {*inspect.signature(ag.replay).parameters}
    assert keyword not in {*inspect.signature(ag.train).parameters}


def test_builtin_transforms(trace):
    def clip(g, *_):
        return g * min(1, 0.5 / np.linalg.norm(g))

    class Subclass(ag.transforms.Clip):
        pass

    assert_replays(trace, lambda g, *_: g, transform=ag.transforms.Identity())
    assert_replays(trace, clip, transform=ag.transforms.Clip(0.5))
    assert_replays(trace, clip, transform=Subclass(0.5))
    assert "transforms" not in dir(ag)


def test_custom_transform_sees_both_models(trace):
    @inlined
    def pull(parameters, g, x_read, x_now, worker, memory):
        for i in range(g.shape[0]):
            g[i, 0] += parameters[0] * (x_now[i, 0] - x_read[i, 0])

    class Pull(ag.transforms.Transform):
        kernel = pull

        def parameters(self):
            return np.array([0.3])

    assert_replays(trace, lambda g, read, now, *_: g + 0.3 * (now - read), transform=Pull())


def test_old_optimizer_kernel_may_modify_the_direction(trace):
    @inlined
    def decay(parameters, stepsizes, step, direction, memory, x, x_new):
        for i in range(x.shape[0]):
            direction[i, 0] /= 1 + step
            x_new[i, 0] = x[i, 0] - stepsizes[0] * direction[i, 0]

    with pytest.warns(DeprecationWarning, match="step, delay, direction"):

        class Decay(ag.optimizers.Optimizer):
            kernel = decay

            def parameters(self):
                return np.zeros(1)

    assert_replays(trace, lambda g, read, now, step, delay: g / (1 + step), optimizer=Decay())


def test_old_stepsize_rule(trace):
    with pytest.warns(DeprecationWarning, match=r"use parameters\(run\)") as caught:
        rule = make_old_rule()
    assert caught[0].filename == __file__
    assert_replays(trace, lambda g, *rest: g / (1 + rest[-1] / 6), method_stepsize=rule)


def test_old_stepsize_rule_can_call_super():
    class Cautious(ag.stepsizes.Koloskova):
        def parameters(self, L, tau, n):
            return super().parameters(2 * L, tau, n)

    run = {"smoothness": 5.0, "concurrency": 3.0, "n_workers": 4.0}
    assert Cautious().parameters(run).tolist() == [10, 3, 0]
    assert list(inspect.signature(ag.stepsizes.Koloskova().parameters).parameters) == ["run"]


def test_trace_of_an_old_rule_loads_if_smoothness_is_unknown(tmp_path):
    rule = make_old_rule()
    run = ag.train(Quadratic(), ag.methods.Pure(), STEPSIZE, method_stepsize=rule, steps=20)
    saved = ag.Trace.load(run.trace.save(tmp_path / "trace"))
    assert_replays(saved, lambda g, *rest: g / (1 + rest[-1] / 6), method_stepsize=rule)


def test_old_keywords_of_train_build_the_recipe():
    run = ag.train(
        Quadratic(),
        method=ag.methods.Pure(),
        stepsize=STEPSIZE,
        engine=ag.Virtual("linear"),
        method_stepsize=ag.stepsizes.Mishchenko(),
        transform=ag.transforms.Clip(0.5),
        optimizer=ag.optimizers.HeavyBall(),
        steps=5,
    )
    assert run.trace.header.recipe == "pure+mishchenko+clip:threshold=0.5+heavy-ball"
    assert run.trace.step_times.tolist()[-1] == 3  # arrivals at 1, 2, 2, 3 and 3 seconds
