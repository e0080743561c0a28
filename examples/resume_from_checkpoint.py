"""Stop a run, resume it from its checkpoint, and compare it with an uninterrupted run."""

from tempfile import TemporaryDirectory

import numpy as np

import asgrad as ag

problem = ag.problems.Softmax("digits", n_workers=4, split="label", batch=32, regularization=0.001)
workers = ag.Virtual("exponential")  # virtual time makes the two runs comparable

with TemporaryDirectory() as folder:
    checkpoints = ag.Checkpoints(folder)
    first = ag.train(problem, "ace", 0.05, workers=workers, steps=200, checkpoints=checkpoints)
    resumed = ag.train(
        problem, "ace", 0.05, workers=workers, steps=400, checkpoints=checkpoints, resume=True
    )
uninterrupted = ag.train(problem, "ace", 0.05, workers=workers, steps=400)

print(f"stopped at step: {first.trace.n_steps}")
print(f"resumed until step: {resumed.trace.n_steps}")
print(f"same model as without interruption: {np.array_equal(resumed.model, uninterrupted.model)}")
