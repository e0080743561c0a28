"""Replay one trace with several stepsizes, seeds and recipe components."""

from golden import expect

import asgrad as ag

problem = ag.problems.Softmax("digits", n_workers=10, split="label", batch=32)
trace = ag.simulate("shuffled", "linear", n_workers=10, until_time=100)
expect("smoothness", problem.smoothness)

result = ag.replay(trace, problem, [0.1 / problem.smoothness, 0.5 / problem.smoothness])
for name in ("gradient_norm", "loss", "accuracy", "steps", "times", "gradients"):
    expect(name, getattr(result, name)[::20])
expect("models", result.models[::40])
assert result.status == ["finished", "finished"]

other = ag.replay(trace, problem, [0.02, 0.1], seeds=[0, 1], recipe=ag.stepsizes.Mishchenko())
expect("lanes", [other.stepsizes, other.seeds])
expect("what if", other.gradient_norm[-1])

assert ag.replay(trace, problem, 1e300, recipe="sgd:weight_decay=1").status == ["diverged"]
