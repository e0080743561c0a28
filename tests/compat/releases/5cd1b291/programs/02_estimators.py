"""Write an estimator, and run the recipes that 0.3.0 added (estimators.md)."""

from dataclasses import dataclass

from golden import digest, expect

import asgrad as ag


@dataclass(frozen=True)
class Tracked(ag.Estimator):
    """Uses every hook and every kind of state."""

    p: float = 0.5

    name = "tracked"
    n = 2
    worker_state = ("h",)
    server_state = ("table",)
    sent = ("previous",)

    def shapes(self, dim, n_workers):
        return {"table": (n_workers, dim)}

    def compute(self, job):
        mixed = self.p * job.gradient(job.x) + (1 - self.p) * job.gradient(job.previous, 1)
        job.h = job.h + job.send(mixed * (job.work / 2 + job.stepsize) - job.h)

    def receive(self, server, message, job):
        server.table[job.worker] += message
        return server.table[job.worker] / (1 + server.step - job.step)

    def direction(self, server, total):
        server.previous = server.x
        return total + server.stepsize * server.table.sum(axis=0) / server.n_workers


RECIPES = [
    "pure+tracked",
    "sync+tracked:p=0.2+top-k:k=2+adam",
    "scaffold",
    "pure+scaffold:n=3,stepsize=0.05",
    "mvr",
    "sync+mvr:p=0.3",
    "page",
    "page:batch=2,large_batch=6",
    "dasha+rand-k:k=2",
    "dasha:a=0.5,b=0.2",
    "mu2",
    "mu2:beta=0.5,mix=0.2,weighted=false",
    "sync+int2z+download:format=int2z",
]

problem = ag.problems.Quadratic([1, 0.7, 0.5, 0.3, 0.1], n_workers=4, heterogeneity=1.0, noise=0.1)
for recipe in RECIPES:
    trace = ag.simulate(recipe, "exponential", n_workers=4, steps=30, seed=1)
    expect(f"{recipe}: trace", [digest(trace), trace.header.recipe])
    expect(f"{recipe}: models", ag.replay(trace, problem, [0.03, 0.1], evaluations=0).models)

run = ag.train(problem, ("buffered:2", Tracked()), 0.1, workers=ag.Virtual("linear"), steps=30)
expect("trained", run.model)
run.trace.save("trace")
trace = ag.Trace.load("trace", recipe=("buffered:2", Tracked()))
assert (ag.replay(trace, problem, 0.1).models[:, 0] == run.model).all()
