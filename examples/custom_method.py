"""Define a server method in plain Python and simulate it."""

from dataclasses import dataclass

import asgrad as ag


@dataclass
class DropStale(ag.Method):
    """Apply each gradient on arrival, unless its delay exceeds `max_delay`."""

    max_delay: int = 2
    name = "drop-stale"

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        if server.step - read_step <= self.max_delay:
            server.apply(1.0)
            server.take_step()
        else:
            server.drop()
        server.assign(worker)


times = ag.times.Fixed([1, 1, 5])  # seconds per gradient for each worker
summary = ag.simulate(DropStale(max_delay=2), times, n_workers=3, until_time=50).summary
print(f"applied gradients: {summary.n_applied}")
print(f"dropped gradients: {summary.n_dropped}")
