"""Tune and compare three methods on non-IID data, and save the figure as comparison.png."""

import asgrad as ag

problem = ag.problems.Softmax("digits", n_workers=10, split="label", batch=32, regularization=0.001)

# With "linear" worker times, the ten workers take 1, 2, ..., 10 seconds per gradient.
comparison = ag.compare(problem, "linear", ["sync", "pure", "ace"], until_time=300)
print(comparison)
ag.report.summary_figure(comparison).savefig("comparison.png")

(ranking,) = comparison.rankings
print(f"winner: {ranking.winner}")
print(f"unbeaten: {', '.join(ranking.unbeaten)}")
