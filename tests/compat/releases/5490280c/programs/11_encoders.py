"""Read the constants of encoders and train with them on slow links."""

import numpy as np
from golden import expect

import asgrad as ag

for name, encoder in {
    "top-k": ag.encoders.TopK(share=0.1),
    "rand-k": ag.encoders.RandK(share=0.1),
    "sign": ag.encoders.Sign(),
    "qsgd": ag.encoders.QSGD(),
    "quantize": ag.encoders.Quantize(4),
    "natural": ag.encoders.Natural(),
}.items():
    told = encoder.contraction, encoder.variance, encoder.distortion
    expect(name, [*(constant(1000) for constant in told), encoder.n_bytes(1000, 8)])

problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="label", batch=8, strength=0.01)
workers = ag.Virtual("linear+links:latency=0.1,bandwidth=200")
for name, recipe in {
    "objects": ag.Recipe(ag.methods.Pure(), encoder=ag.encoders.TopK(share=0.2, feedback=True)),
    "twice": "sync+quantize:4,twice=true",
    "chained": "pure+clip+private-momentum+sign:feedback=true",
}.items():
    run = ag.train(problem, recipe, 0.02, workers=workers, steps=60)
    assert np.array_equal(ag.replay(run.trace, problem, 0.02).models[:, 0], run.model)
    expect(f"{name}: model", run.model)
    expect(f"{name}: end", run.trace.header.end_time)
