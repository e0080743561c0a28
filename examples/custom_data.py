"""Fit a linear regression to NumPy arrays that are spread unevenly over three sites."""

import numpy as np

import asgrad as ag

rng = np.random.default_rng(0)
features = rng.normal(size=(300, 4))
targets = features @ [1.0, 2.0, 3.0, 4.0] + 0.01 * rng.normal(size=300)
sites = np.repeat(["north", "south", "west"], [30, 70, 200])  # one worker per site

problem = ag.problems.LeastSquares(features, targets, split=sites, batch=16, regularization=0.0)
run = ag.train(problem, "ace", 0.02, workers=ag.Virtual("linear"), steps=2000)

print(f"workers: {problem.n_workers}")
print("coefficients:", *(f"{value:.3f}" for value in run.model))
