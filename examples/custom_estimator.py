"""Define a gradient estimator in NumPy: SAGA, which corrects the bias toward fast workers."""

from dataclasses import dataclass

import asgrad as ag


@dataclass(frozen=True)
class Saga(ag.Estimator):
    """Step along the change of a worker's gradient, plus the mean of all latest gradients."""

    name = "my-saga"
    worker_state = ("latest",)
    server_state = ("mean",)

    def compute(self, job):  # on the worker
        gradient = job.gradient(job.x)
        job.send(gradient - job.latest)
        job.latest = gradient

    def direction(self, server, total):  # on the server, for one message per step
        estimate = server.mean + total
        server.mean = server.mean + total / server.n_workers
        return estimate


problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="label", regularization=0.1)
for name, recipe in {"pure": "pure", "pure with SAGA": ("pure", Saga())}.items():
    trace = ag.simulate(recipe, "linear", n_workers=4, steps=4000)
    result = ag.replay(trace, problem, 0.03, recipe=recipe)
    print(f"final gradient norm of {name}: {result.gradient_norm[-1, 0]:.1e}")
