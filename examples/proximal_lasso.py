"""Asynchronous proximal SGD on a lasso problem, ranked and plotted by F − F*.

The objective is F(x) = f(x) + λ‖x‖₁, where f is half the mean squared error.
"""

import numpy as np
from sklearn.linear_model import Lasso

import asgrad as ag

LAMBDA = 0.1


class Prox(ag.Estimator):
    """Follow each gradient step with soft thresholding, the proximal operator of λ‖x‖₁."""

    def compute(self, job):
        job.send(job.gradient(job.x))

    def direction(self, server, total):
        y = server.x - server.stepsize * total
        y = np.sign(y) * np.maximum(abs(y) - server.stepsize * LAMBDA, 0)
        return (server.x - y) / server.stepsize  # moves the model to y


def objective(problem, x):
    """Return F(x)."""
    return problem.loss(x) + LAMBDA * abs(x).sum()


rng = np.random.default_rng(0)
a = rng.normal(size=(400, 50))
b = a[:, :5].sum(axis=1) + 0.5 * rng.normal(size=400)
# All workers sample all data, so every seed has the same F*.
problem = ag.problems.LeastSquares((a, b), n_workers=8, split="shared", batch=16)
minimum = objective(problem, Lasso(LAMBDA, fit_intercept=False, tol=1e-12).fit(a, b).coef_)
print(f"F*: {minimum:.6f}")

gap = ag.Score(
    lambda problem, x: objective(problem, x) - minimum,
    "F − F*",
    response="model",
    greater_is_better=False,
)
methods = [("sync", Prox()), ("pure", Prox()), ("rennala:8", Prox())]
# Momentum would act after the thresholding, so the steps would no longer be proximal.
setting = {"until_time": 200, "seeds": 6, "tune_momentum": False}
comparison = ag.compare(problem, "linear", methods, metric=gap, **setting)
print(comparison)
labels = {"sync+Prox": "Synchronous", "pure+Prox": "Pure", "rennala:batch=8+Prox": "Rennala"}
comparison.plot(x="time", labels=labels).savefig("lasso.png", dpi=200)
