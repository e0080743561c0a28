"""Read the attributes that the release's Comparison docstring lists."""

import asgrad as ag

problem = ag.problems.Tridiagonal(20, n_workers=4)
found = ag.compare(problem, ag.times.Linear(), ["pure"], stepsizes=[0.1], steps=20, seeds=1)
print(found.results["pure", 0].gradient_norm[-1], found.target, found.smoothness)
