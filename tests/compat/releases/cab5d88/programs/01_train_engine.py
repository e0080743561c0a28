"""Pass engine= and method_stepsize=, as in the release's training guide."""

import numpy as np

import asgrad as ag

problem = ag.problems.Softmax("digits", n_workers=4, split="label", batch=32, strength=0.001)
engine = ag.Threads(slowdown=[1, 1, 1, 5])  # the last worker is five times slower
run = ag.train(problem, ag.methods.Shuffled(), 0.05, engine=engine, steps=300)
print(run.status, run.trace.summary.tau_max, run.gradient_norm[-1])

again = ag.replay(run.trace, problem, 0.05)  # the same run, from its trace
assert np.array_equal(again.models[:, 0], run.model)

other = ag.replay(run.trace, problem, [0.02, 0.1], method_stepsize=ag.stepsizes.Mishchenko())
print(other.gradient_norm[-1])  # what if, on the asynchrony that was recorded
