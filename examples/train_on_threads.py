"""Train on four threads with one straggler, then reproduce the model from the recorded trace."""

import numpy as np

import asgrad as ag

problem = ag.problems.Softmax(
    "digits", n_workers=4, split="shuffled", batch=32, regularization=0.001
)
workers = ag.Threads(slowdown=[1, 1, 1, 5])  # the last worker is five times slower
run = ag.train(problem, "ringmaster", 0.1, workers=workers, steps=1000)
print(f"steps: {run.trace.n_steps}")
print(f"training accuracy: {run.accuracy[-1]:.3f}")

# Thread timing differs between runs, but the trace records it, so the replay is exact.
replayed = ag.replay(run.trace, problem, 0.1)
print(f"replay is identical: {np.array_equal(replayed.models[:, 0], run.model)}")
