"""Train on threads and replay the run bit for bit."""

import numpy as np
from golden import expect

import asgrad as ag
from asgrad.report import live_line

problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="label", batch=8, strength=0.01)
workers = ag.Threads(slowdown=[1, 1, 1, 5])
with live_line("shuffled") as callbacks:
    run = ag.train(problem, ag.methods.Shuffled(), 0.05, workers=workers, steps=200, **callbacks)
assert run.status == "steps"
assert run.trace.n_steps == 200
assert run.n_refused == 0
assert np.array_equal(ag.replay(run.trace, problem, 0.05).models[:, 0], run.model)

# Thread speeds affect a synchronous run only through the order of summation.
run = ag.train(problem, "sync", 0.05, steps=50)
expect("sync", run.model)
