"""Get a method recommendation for given worker times."""

from golden import expect

import asgrad as ag

problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="label", batch=8, strength=0.01)
advice = ag.advise("fixed:scale=1/1/1/5", problem, target=0.1)
expect("recipe", str(advice.best.recipe))
expect("best", [advice.best.stepsize, advice.best.time])
expect("limit", float(advice.limit))
assert str(advice.best.recipe) in str(advice)
