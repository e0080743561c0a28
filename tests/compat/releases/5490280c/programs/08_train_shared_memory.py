"""Train on threads that share the model."""

import numpy as np
from golden import expect

import asgrad as ag

problem = ag.problems.Logistic("breast-cancer", n_workers=2, split="shared", batch=8, strength=0.01)
run = ag.train(problem, "pure", 0.02, workers=ag.SharedMemory(scheme="leashed"), steps=500)
assert run.status == "steps"
assert np.array_equal(ag.replay(run.trace, problem, 0.02).models[:, 0], run.model)

run = ag.train(problem, "pure", 0.02, workers=ag.SharedMemory(scheme="hogwild"), steps=500)
assert run.loss[-1] < run.loss[0]
assert np.nanmax(run.trace.jobs.view_distance) >= 0

# A run with one thread is deterministic.
alone = ag.problems.Logistic("breast-cancer", n_workers=1, batch=8, strength=0.01)
for scheme in ("leashed", "locked", "hogwild", "atomic"):
    run = ag.train(alone, "pure", 0.02, workers=ag.SharedMemory(scheme=scheme), steps=100)
    expect(scheme, run.model)
