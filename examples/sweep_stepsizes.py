"""Simulate one trace and replay it with several stepsizes (learning rates) in a single pass."""

import asgrad as ag

problem = ag.problems.Logistic(
    "breast-cancer", n_workers=5, split="shuffled", batch=32, regularization=0.01
)
trace = ag.simulate("pure", "linear", n_workers=5, steps=500)

factors = [0.001, 0.01, 0.1]  # stepsizes in units of 1/L
result = ag.replay(trace, problem, [factor / problem.smoothness for factor in factors])

# result.loss has one row per evaluation and one column per stepsize.
print(f"initial loss: {result.loss[0, 0]:.4f}")
for factor, loss in zip(factors, result.loss[-1], strict=True):
    print(f"final loss at {factor}/L: {loss:.4f}")
