"""Define a compiled method."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from golden import digest, expect

import asgrad as ag
from asgrad.kernels import compiled
from asgrad.methods.base import RULE, CompiledMethod, Opening
from asgrad.methods.decisions import apply, assign, drop, take_step


@compiled(RULE)
def rule(state, worker, read_step, step, out):
    """Step with a gradient at most state[0] steps old; count the others in state[1]."""
    if step - read_step <= state[0]:
        apply(out, 1.0)
        take_step(out)
    else:
        drop(out)
        state[1] += 1
    assign(out, worker)


@dataclass(frozen=True)
class Skip(CompiledMethod):
    """Step with every gradient that is at most `oldest` steps old; throw older ones away."""

    oldest: int = 2
    name: ClassVar[str] = "skip"

    def begin(self, n_workers, seed):
        return Opening(np.array([self.oldest, 0]), np.arange(n_workers), rule, 0)


trace = ag.simulate(Skip(), "linear", n_workers=5, steps=1000)
expect("wasted", trace.summary.wasted_share)
expect("trace", digest(trace))
expect("label", ag.simulate(Skip(3), "linear", n_workers=5, steps=1).header.method)

problem = ag.problems.Tridiagonal(20, n_workers=4)
run = ag.train(problem, Skip(), 0.1, workers=ag.Virtual("linear"), steps=60)
assert np.array_equal(ag.replay(run.trace, problem, 0.1).models[:, 0], run.model)
expect("model", run.model)
