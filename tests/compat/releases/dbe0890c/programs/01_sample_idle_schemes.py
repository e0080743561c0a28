"""Sample clients under outages (clients.md), and name each shared-memory scheme (memory.md)."""

from dataclasses import dataclass

import numpy as np
from golden import digest, expect, sketch

import asgrad as ag


@dataclass
class Plain(ag.Method):
    passes_on: bool
    concurrency: int = 1

    def start(self, server):
        for _ in range(self.concurrency):
            server.assign(server.sample_idle(reassign=self.passes_on))

    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()
        server.assign(server.sample_idle(reassign=self.passes_on))


class Weighted(Plain):
    def arrive(self, server, worker, read_step):
        server.apply(1 / (1 + worker))
        server.take_step()
        server.assign(server.sample_idle(reassign=self.passes_on))


problem = ag.problems.Logistic("breast-cancer", n_workers=8, split="dirichlet", alpha=1, batch=8)
clients = ag.Clients(concurrency=3, epochs=1, drop_last=True, stepsize_decay=0.9, decay_per="trips")
workers = ag.Virtual("exponential+per-gradient+outages:uptime=100,downtime=30")
methods = {f"{cls.__name__} {on}": cls(on) for cls in (Plain, Weighted) for on in (True, False)}
methods.update(
    {
        name: name
        for name in (
            "fedavg:weighted=true",
            "minibatch:distinct=false+sample-weights:normalize=all",
        )
    }
)
digests = set()
for name, method in methods.items():
    run = ag.train(problem, method, 0.5, clients=clients, workers=workers, steps=30)
    digests.add(digest(run.trace))
    expect(f"{name}: trace", digest(run.trace))
    expect(f"{name}: model", sketch(run.model))
    assert np.array_equal(ag.replay(run.trace, problem, 0.5).models[:, 0], run.model), name
assert len(digests) == len(methods)

# One thread leaves nothing to chance.
alone = ag.problems.Logistic("breast-cancer", n_workers=1, batch=8, regularization=0.01)
schemes = [
    "leashed",
    "locked",
    "assm",
    "atomic",
    "hogwild",
    "downpour",
    "passm",
    "lap:groups=1",
    "lpp:groups=1",
    "fsgdla:groups=1",
    "leashed:max_retries=0",
    "downpour:every=3",
    "passm:alternate=true",
]
cases = [(scheme, "pure") for scheme in schemes]
cases.append(("atomic", "pure+top-k:share=0.2,feedback=true+private-momentum:0.9"))
for scheme, recipe in cases:
    run = ag.train(alone, recipe, 0.02, workers=ag.SharedMemory(1, scheme), steps=96)
    expect(f"{recipe} on {scheme}: trace", [run.trace.header.times, str(run.trace.n_steps)])
    expect(f"{recipe} on {scheme}: model", sketch(run.model))
