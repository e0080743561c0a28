"""Use graphs and decentralized methods, in simulation and on threads."""

import numpy as np
from golden import expect

import asgrad as ag

for name in ("ring", "torus", "exponential", "complete"):
    graph = ag.graphs.Network.of(name, 16)
    expect(name, [1 + graph.eigenvalue, graph.diameter, graph.mixing_time])

problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="label", batch=8, strength=0.01)
trace = ag.simulate(ag.gossip.DeTAG("ring"), "fixed", n_workers=4, steps=40)
expect("detag", ag.replay(trace, problem, 0.05).models[:, 0])
expect("mixing time", ag.theory.mixing_time(trace))

run = ag.train(problem, "dsgt:ring", 0.05, workers=ag.Threads(slowdown=[1, 1, 1, 3]), steps=60)
assert np.array_equal(ag.replay(run.trace, problem, 0.05).models[:, 0], run.model)
expect("dsgt", run.model)
