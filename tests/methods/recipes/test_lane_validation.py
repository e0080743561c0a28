"""User-defined kernels give each stepsize the same result alone and in a grid."""

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.kernels import inlined
from asgrad.methods.recipes.kernel_validation import ModelLayout
from asgrad.methods.recipes.lane_validation import check_part_lanes
from asgrad.problems.base import Kernels

pytestmark = pytest.mark.slow

GRID = [0.05, 0.2, 0.8]


def make_problem():
    return ag.problems.Quadratic(np.array([1.0, 0.5, 0.25]), n_workers=3)


def make_part(base, kernel):
    return type("Own", (base,), {"parameters": lambda *_: [0.0], "kernel": kernel})()


def simulate(recipe):
    return ag.simulate(recipe, "sqrt", n_workers=3, steps=20)


def assert_grid_matches_training(recipe, problem):
    """Training has a single lane, so it is an independent computation of each column."""
    result = ag.replay(simulate(recipe), problem, GRID, evaluations=4)
    for lane, stepsize in enumerate(GRID):
        run = ag.train(problem, recipe, stepsize, workers=ag.Virtual("sqrt"), steps=20)
        np.testing.assert_array_equal(result.models[:, lane], run.model)
    return result


def normalizes_all_lanes(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    square = 1e-12
    for value in direction.flat:
        square += value * value
    for i in range(x.shape[0]):
        for lane in range(x.shape[1]):
            x_new[i, lane] = x[i, lane] - stepsizes[lane] * direction[i, lane] / np.sqrt(square)


def clips_all_lanes(parameters, g, worker, draw, key, memory, scratch):
    largest = 0.1
    for value in g.flat:
        largest = max(largest, abs(value))
    for i in range(g.shape[0]):
        for lane in range(g.shape[1]):
            g[i, lane] *= 0.1 / largest


def uses_first_stepsize(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
    for i in range(g.shape[0]):
        for lane in range(g.shape[1]):
            g[i, lane] *= 1 - stepsizes[0]


@pytest.mark.parametrize(
    ("base", "kernel"),
    [
        (ag.optimizers.Optimizer, normalizes_all_lanes),
        (ag.encoders.Encoder, clips_all_lanes),
        (ag.corrections.Correction, uses_first_stepsize),
    ],
)
def test_kernel_that_mixes_lanes_is_right_in_a_grid(base, kernel):
    with pytest.warns(AsgradWarning, match="Own: its kernel mixes lanes"):
        assert_grid_matches_training(("pure", make_part(base, kernel)), make_problem())


def halves(parameters, g, worker, draw, key, memory, scratch):
    for lane in range(g.shape[1]):
        g[0, lane] = int(g[0, lane]) / 2


def mixes_periodically(parameters, g, worker, draw, key, memory, scratch):
    if draw > 0 and draw % 500 == 0:
        g[0, :] = g[0, 0]


def reads_table(parameters, g, worker, draw, key, memory, scratch):
    g[0, :] = g[draw, :]  # the trial's late draws are out of bounds


def skips_after_divergence(parameters, g, worker, draw, key, memory, scratch):
    if np.isnan(g.sum()):
        g[:] = 0.0


@pytest.mark.parametrize(
    ("kernel", "expected"),
    [
        (halves, False),
        (mixes_periodically, True),
        (reads_table, True),
        (skips_after_divergence, True),
    ],
)
def test_only_mixing_kernels_lose_batching(kernel, expected):
    part = make_part(ag.encoders.Encoder, kernel)
    assert check_part_lanes(part, ModelLayout(1000, (), 3)) is expected


def keeps_maximum(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    for lane in range(x.shape[1]):
        for i in range(x.shape[0]):
            parameters[0] = max(parameters[0], abs(direction[i, lane]))
        for i in range(x.shape[0]):
            x_new[i, lane] = x[i, lane] - stepsizes[lane] * direction[i, lane] / parameters[0]


def keeps_largest_stepsize(parameters, stepsize, delay):
    parameters[0] = max(parameters[0], stepsize)
    return stepsize / parameters[0]


@pytest.mark.parametrize(
    ("base", "kernel"),
    [(ag.optimizers.Optimizer, keeps_maximum), (ag.stepsizes.Stepsize, keeps_largest_stepsize)],
)
def test_each_stepsize_has_its_own_parameters(base, kernel):
    with pytest.warns(AsgradWarning, match="Own: its kernel writes to `parameters`"):
        assert_grid_matches_training(("pure", make_part(base, kernel)), make_problem())


def test_counter_in_parameters_is_rejected(error_line):
    def counts(parameters, step, seconds, gradients):
        parameters[0] += 1
        return 1 / parameters[0]

    trace = simulate(("pure", make_part(ag.schedules.Schedule, counts)))
    assert "not keep state in parameters" in error_line(lambda: ag.replay(trace, make_problem(), 1))


def test_write_that_escapes_the_trial_is_rejected(error_line):
    def writes_once(parameters, g, worker, draw, key, memory, scratch):
        if draw == 5:
            parameters[0] = g[0, 0]

    trace = simulate(("pure", make_part(ag.encoders.Encoder, writes_once)))
    text = error_line(lambda: ag.replay(trace, make_problem(), GRID))
    assert "must not write to `parameters`" in text


def test_gossip_rule_that_mixes_lanes_is_right_in_a_grid():
    class FirstStepsize(ag.gossip.Gossip):
        @staticmethod
        def rule(parameters, turn, n_turns, minus_gamma, sent, mixed, state, g):
            for i in range(g.shape[0]):
                for lane in range(g.shape[1]):
                    mixed[0, i, lane] += minus_gamma[0] * g[i, lane]

    own, builtin = (
        ag.replay(simulate(method), make_problem(), GRID) for method in (FirstStepsize(), "d-psgd")
    )
    np.testing.assert_allclose(own.models, builtin.models, rtol=1e-12)


@inlined
def mixing_gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    total = x.sum()
    for lane in range(x.shape[1]):
        out[0, lane] = total - 1


@inlined
def mixing_evaluation(values, indices, layout, x, metrics, out, scratch, picks):
    total = x.sum()
    for lane in range(x.shape[1]):
        out[0, lane] = total - 1
        metrics[0, lane] = (total - 1) ** 2 / 2
        metrics[1, lane] = (total - 1) ** 2


def test_problem_that_mixes_lanes_is_right_in_a_grid():
    class Parabola(ag.problems.CompiledProblem):
        n_workers = 3
        dim = 1

        def kernels(self):
            return Kernels(mixing_gradient, mixing_evaluation)

    result = ag.replay(simulate("sync"), Parabola(), GRID, evaluations=4)
    error = (1 - np.array(GRID)) ** result.steps[:, None]
    np.testing.assert_allclose(result.loss, error**2 / 2, atol=1e-12)
