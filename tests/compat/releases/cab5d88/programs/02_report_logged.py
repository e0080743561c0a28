"""Use asgrad.report.logged, as in the release's training guide."""

import asgrad as ag
from asgrad.report import live_line, logged

problem = ag.problems.Softmax("digits", n_workers=4, split="label", batch=32, strength=0.001)
with live_line("shuffled") as callbacks:
    run = ag.train(problem, ag.methods.Shuffled(), 0.05, steps=300, **callbacks)
with logged("logs") as log:  # for TensorBoard
    run = ag.train(problem, ag.methods.Shuffled(), 0.05, steps=300, on_evaluation=log)
print(run.status)
