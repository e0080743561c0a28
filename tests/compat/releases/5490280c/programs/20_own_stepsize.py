"""Define a stepsize rule, a schedule and an optimizer."""

import numpy as np
from golden import expect

import asgrad as ag


class Damped(ag.stepsizes.Stepsize):
    """γ/(1 + τ L/(τ_C + n))."""

    name = "damped"

    def parameters(self, run):
        return [run["smoothness"] / (run["concurrency"] + run["n_workers"])]

    @staticmethod
    def kernel(parameters, stepsize, delay):
        return 1.0 / (1.0 + delay * parameters[0])


class Slowing(ag.schedules.Schedule):
    """γ falls with steps, seconds and gradients."""

    name = "slowing"

    def parameters(self):
        return [0.01]

    @staticmethod
    def kernel(parameters, step, seconds, gradients):
        return 1.0 / (1.0 + parameters[0] * (step + 2 * seconds + 3 * gradients))


class Averaging(ag.optimizers.Optimizer):
    """Step along a moving average of the directions, scaled down by the delay."""

    name = "averaging"

    def parameters(self):
        return [0.8]

    def n_blocks(self):
        return 1

    @staticmethod
    def kernel(parameters, stepsizes, step, delay, direction, memory, x, x_new):
        for i in range(x.shape[0]):
            for lane in range(x.shape[1]):
                mean = parameters[0] * memory[0, i, lane] + (1 - parameters[0]) * direction[i, lane]
                memory[0, i, lane] = mean
                x_new[i, lane] = x[i, lane] - stepsizes[lane] * mean / (1 + 0.1 * delay)


problem = ag.problems.Tridiagonal(20, n_workers=4)
trace = ag.simulate("pure", "linear", n_workers=4, steps=60)
for part in (Damped(), Slowing(), Averaging()):
    expect(part.name, ag.replay(trace, problem, [0.1, 0.3], recipe=part).models)
run = ag.train(
    problem, ("pure", Damped(), Slowing(), Averaging()), 0.1, workers=ag.Virtual("linear"), steps=60
)
assert np.array_equal(ag.replay(run.trace, problem, 0.1).models[:, 0], run.model)
expect("model", run.model)
