"""Define a compiled problem."""

import math

import numpy as np
from golden import expect

import asgrad as ag
from asgrad.kernels import inlined
from asgrad.problems.base import WHOLE, Kernels, Packed
from asgrad.streams import job_stream, uniform


@inlined
def gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """tanh(x − b_worker), and noise."""
    dim, stream = x.shape[0], job_stream(key, worker, draw)
    for i in range(dim):
        noise = 0.0 if draw == WHOLE else uniform(stream, i) - 0.5
        for lane in range(x.shape[1]):
            out[i, lane] = math.tanh(x[i, lane] - values[worker * dim + i]) + noise


@inlined
def evaluation(values, indices, layout, x, metrics, out, scratch, picks):
    """f, ‖∇f‖², NaN for accuracy and test loss; ∇f in `out`."""
    dim, n_workers = x.shape[0], layout[0]
    for lane in range(x.shape[1]):
        loss, square = 0.0, 0.0
        for i in range(dim):
            slope = 0.0
            for worker in range(n_workers):
                apart = x[i, lane] - values[worker * dim + i]
                loss += math.log(math.cosh(apart)) / n_workers
                slope += math.tanh(apart) / n_workers
            out[i, lane] = slope
            square += slope * slope
        metrics[0, lane], metrics[1, lane] = loss, square
        metrics[2, lane] = metrics[3, lane] = np.nan


class LogCosh(ag.problems.CompiledProblem):
    """f_i(x) = Σ_k log cosh(x_k − b_ik)."""

    smoothness = 1.0

    def __init__(self, b):
        self.b = np.array(b, float)
        self.n_workers, self.dim = self.b.shape

    def pack(self, dtype):
        return Packed(
            self.b.ravel().astype(dtype), np.zeros(1, np.int32), np.array([self.n_workers])
        )

    def kernels(self):
        return Kernels(gradient, evaluation)


problem = LogCosh(np.sin(np.arange(48.0) ** 2).reshape(4, 12))
trace = ag.simulate("ace", "linear", n_workers=4, steps=100)
result = ag.replay(trace, problem, [0.01, 0.1])
expect("models", result.models)
expect("evaluated", [result.loss[-1], result.gradient_norm[-1]])
