"""Subclass ag.stepsizes.Stepsize with the release's signatures."""

import numpy as np

import asgrad as ag
from asgrad.kernels import compiled
from asgrad.stepsizes.base import FACTOR


@compiled(FACTOR)
def factor(parameters, stepsize, delay):
    return 1.0 / (1.0 + delay / parameters[0])


class Damped(ag.stepsizes.Stepsize):
    name = "damped"
    kernel = factor

    def parameters(self, smoothness, concurrency, n_workers):
        return np.array([float(concurrency)])


problem = ag.problems.Tridiagonal(20, n_workers=4)
methods = [(ag.methods.Pure(), Damped())]
print(ag.compare(problem, ag.times.Linear(), methods, stepsizes=[0.1], steps=20, seeds=1))
