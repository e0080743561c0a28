"""Define problems in plain Python."""

import numpy as np
from golden import expect

import asgrad as ag


class Quadratic(ag.Problem):
    """f_i(x) = ‖x - i‖²/2, with noise."""

    dim, n_workers = 4, 3

    def gradient(self, x, worker, draw=0, rng=None):
        return x - worker + 0.1 * rng.standard_normal(self.dim)

    def loss(self, x):
        return float(np.mean([((x - i) ** 2).sum() / 2 for i in range(self.n_workers)]))

    def full_gradient(self, x):
        return x - 1.0


problem = Quadratic()
run = ag.train(problem, "ringleader", 0.1, workers=ag.Virtual("exponential"), steps=60)
assert np.array_equal(ag.replay(run.trace, problem, 0.1).models[:, 0], run.model)
expect("model", run.model)
expect("evaluated", [run.loss[-1], run.gradient_norm[-1]])

run = ag.train(problem, "ringleader", 0.1, steps=60)
assert np.array_equal(ag.replay(run.trace, problem, 0.1).models[:, 0], run.model)


class Local(ag.Problem):
    """A problem with local gradients instead of a full one, an x0 and a smoothness constant."""

    dim, n_workers, smoothness = 2, 2, 2.0
    x0 = np.array([3.0, -1.0])

    def gradient(self, x, worker, draw=0, rng=None):
        return self.local_gradient(x, worker) + 0.1 * rng.standard_normal(self.dim)

    def local_gradient(self, x, worker):
        return (worker + 1) * (x - worker)

    def loss(self, x):
        return float(np.mean([(i + 1) * ((x - i) ** 2).sum() / 2 for i in range(2)]))


trace = ag.simulate("pure+mishchenko", "linear", n_workers=2, steps=40)
expect("local", ag.replay(trace, Local(), [0.05, 0.2]).gradient_norm[-1])
