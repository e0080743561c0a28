"""Run elastic (layer-wise) scheduling in virtual time."""

from golden import expect

import asgrad as ag

problem = ag.problems.Softmax("digits", n_workers=4, split="shared", batch=32)
layers = ag.elastic.Layers(3, forward=(0.2, 0.2, 0.2), backward=0.9, latency=0.1, bandwidth=5000)
for rule in ("norm-bounded:beta=1", "norm-bounded:beta=0.3", "variance-bounded"):
    run = ag.elastic.schedule(problem, 0.1, rule, layers=layers, times="gamma", steps=40)
    expect(rule, [run.times[-1], run.loss[-1]])
    assert run.consistency is not None
