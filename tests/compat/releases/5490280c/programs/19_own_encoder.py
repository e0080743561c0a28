"""Define an encoder, a correction and a stateful random encoder."""

from dataclasses import dataclass

import numpy as np
from golden import expect

import asgrad as ag
from asgrad.streams import encoder_stream, uniform


@dataclass(frozen=True)
class ScaledSign(ag.encoders.Encoder):
    """g ← share · mean |g| · sign(g): one bit a coordinate."""

    share: float = 1.0
    name = "scaled-sign"

    def parameters(self):
        return [self.share]

    @staticmethod
    def kernel(parameters, g, worker, draw, key, memory, scratch):
        for lane in range(g.shape[1]):
            total = 0.0
            for i in range(g.shape[0]):
                total += abs(g[i, lane])
            size = parameters[0] * total / g.shape[0]
            for i in range(g.shape[0]):
                g[i, lane] = size if g[i, lane] >= 0 else -size


@dataclass(frozen=True)
class Pull(ag.corrections.Correction):
    """g ← g + ρ (x_now − x_read), a proximal term around the model that the worker read."""

    rho: float = 0.1
    name = "pull"

    def parameters(self):
        return [self.rho]

    @staticmethod
    def kernel(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
        for i in range(g.shape[0]):
            for lane in range(g.shape[1]):
                g[i, lane] += parameters[0] * (x_now[i, lane] - x_read[i, lane])


class Lazy(ag.encoders.Encoder):
    """Send each coordinate with probability 1/2; otherwise repeat its last sent value."""

    name = "lazy"

    def parameters(self):
        return [0.5]

    def n_blocks(self):
        return 1

    @staticmethod
    def kernel(parameters, g, worker, draw, key, memory, scratch):
        stream = encoder_stream(key, worker, draw)
        for i in range(g.shape[0]):
            for lane in range(g.shape[1]):
                if uniform(stream, i) < parameters[0]:
                    memory[0, i, lane] = g[i, lane]
                g[i, lane] = memory[0, i, lane]


problem = ag.problems.Tridiagonal(20, n_workers=4)
recipe = ("pure", ScaledSign(0.5), Pull(), "heavy-ball")
run = ag.train(problem, recipe, 0.1, workers=ag.Virtual("linear"), steps=60)
assert np.array_equal(ag.replay(run.trace, problem, 0.1).models[:, 0], run.model)
expect("model", run.model)
expect("label", run.trace.header.recipe)
run.trace.save("trace")
loaded = ag.Trace.load("trace", recipe=recipe)
assert np.array_equal(ag.replay(loaded, problem, 0.1).models[:, 0], run.model)

trace = ag.simulate(("pure", Lazy()), "linear", n_workers=4, steps=60)
expect("lazy", ag.replay(trace, problem, 0.1).models[:, 0])
