"""A run uses the current values of the globals that user-defined kernels read."""

import sys

import numba
import numpy as np
import pytest

import asgrad as ag
from asgrad.kernels import compiled, inlined
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.methods.decisions import apply, assign, take_step
from asgrad.problems.base import Kernels
from asgrad.times.base import SECONDS, ScaledTimes

pytestmark = pytest.mark.slow

SCALE = 0.5
STEPSIZE = 0.1


class Line(ag.Problem):
    """f(x) = x, so one step moves the model by −STEPSIZE times the kernel's factor."""

    n_workers = 3
    dim = 1
    evaluates_gradient = False

    def gradient(self, x, worker, draw=0, rng=None):
        return np.ones(1)

    def loss(self, x):
        return x[0]


@inlined
def get_scale():
    return SCALE


@numba.njit
def get_scale_by_numba():
    return SCALE


class Rule(ag.stepsizes.Stepsize):
    def parameters(self, run):
        return []

    @staticmethod
    def kernel(parameters, stepsize, delay):
        return get_scale()


class Decay(ag.schedules.Schedule):
    def parameters(self):
        return []

    @staticmethod
    def kernel(parameters, step, seconds, gradients):
        return get_scale_by_numba()


class Scaled(ag.encoders.Encoder):
    def parameters(self):
        return []

    @staticmethod
    def kernel(parameters, g, worker, draw, key, memory, scratch):
        for lane in range(g.shape[1]):
            g[0, lane] *= SCALE


@compiled(RULE)
def rule(state, worker, read_step, step, out):
    apply(out, SCALE)
    take_step(out)
    assign(out, worker)


class Weighing(CompiledMethod):
    def begin(self, n_workers, seed):
        return MethodInit(np.zeros(1, np.int64), np.arange(n_workers), rule, 0)


class Stepping(ag.gossip.Gossip):
    @staticmethod
    def rule(parameters, turn, n_turns, minus_gamma, sent, mixed, state, g):
        for lane in range(g.shape[1]):
            mixed[0, 0, lane] += SCALE * minus_gamma[lane] * g[0, lane]


@inlined
def gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    out[:] = SCALE


@inlined
def evaluation(values, indices, layout, x, metrics, out, scratch, picks):
    metrics[:] = 1.0


class Slope(ag.problems.CompiledProblem):
    n_workers = 3
    dim = 1

    def kernels(self):
        return Kernels(gradient, evaluation)


@compiled(SECONDS)
def seconds(scales, shape, key, worker, draw, start):
    return SCALE


class Steady(ScaledTimes):
    kernel = seconds


@pytest.mark.parametrize(
    ("recipe", "problem"),
    [
        pytest.param(("pure", Rule()), Line(), id="helper"),
        pytest.param(("pure", Decay()), Line(), id="njit"),
        pytest.param(("pure", Scaled()), Line(), id="encoder"),
        pytest.param(("pure", Scaled(), "clip:10"), Line(), id="chain", marks=pytest.mark.slow),
        pytest.param(Weighing(), Line(), id="method", marks=pytest.mark.slow),
        pytest.param(Stepping(), Line(), id="gossip", marks=pytest.mark.slow),
        pytest.param("pure", Slope(), id="problem", marks=pytest.mark.slow),
    ],
)
def test_run_uses_the_current_global(recipe, problem, monkeypatch):
    for scale in (0.5, 2.0):
        monkeypatch.setattr(sys.modules[__name__], "SCALE", scale)
        trace = ag.simulate(recipe, "fixed", n_workers=3, steps=1)
        assert ag.replay(trace, problem, STEPSIZE).models[0, 0] == pytest.approx(-STEPSIZE * scale)
        if not isinstance(recipe, Stepping):
            run = ag.train(problem, recipe, STEPSIZE, workers=ag.Virtual("fixed"), steps=1)
            assert run.model[0] == pytest.approx(-STEPSIZE * scale)


def test_times_use_the_current_global(monkeypatch):
    for scale in (0.5, 2.0):
        monkeypatch.setattr(sys.modules[__name__], "SCALE", scale)
        assert ag.simulate("pure", Steady(), n_workers=1, steps=1).step_times[0] == scale


def test_unchanged_kernel_is_not_compiled_again():
    ag.simulate("pure", Steady(), n_workers=1, steps=1)
    (before,) = seconds.overloads.values()
    ag.simulate("pure", Steady(), n_workers=1, steps=1)
    assert next(iter(seconds.overloads.values())) is before
