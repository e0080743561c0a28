"""Methods as a user would write them. Their parameters also change the best learning rate."""

from __future__ import annotations

from dataclasses import dataclass

import asgrad as ag
from asgrad.methods import TuningRange


class _Asynchronous(ag.Method):
    def start(self, server):
        self.n_received = 0
        for worker in range(server.n_workers):
            server.assign(worker)

    def tuning_range(self, n_workers):
        return [span for span in self.list_ranges() if getattr(self, span.parameter) is None]


@dataclass
class Fading(_Asynchronous):
    """Halves the weight of a gradient every `scale` steps of delay, and drops it beyond `limit`."""

    limit: int | None = None
    scale: float | None = None

    def arrive(self, server, worker, read_step):
        delay = server.step - read_step
        if delay <= (self.limit or server.n_workers):
            server.apply(2.0 ** (-delay / (self.scale or 8.0)))
            server.take_step()
        else:
            server.drop()
        server.assign(worker)

    def list_ranges(self):
        return [
            TuningRange("limit", [2, 5, 12, 30], 1, 270),
            TuningRange("scale", [1.0, 3.0, 9.0], 0.333, 81.0),
        ]


@dataclass
class Pooling(_Asynchronous):
    """Takes a step with the sum of `count` gradients."""

    count: int | None = None

    def arrive(self, server, worker, read_step):
        server.apply(self.get_weight(server.step - read_step))
        self.n_received += 1
        if self.n_received % (self.count or 4) == 0:
            server.take_step()
        server.assign(worker)

    def get_weight(self, delay):
        return 1.0

    def list_ranges(self):
        return [TuningRange("count", [2, 5, 12], 1, 108)]


@dataclass
class Damping(Pooling):
    """Like `Pooling`, with the weight (1 + delay)^(−power)."""

    power: float | None = None

    def get_weight(self, delay):
        return (1 + delay) ** -(self.power or 0.5)

    def list_ranges(self):
        return [*super().list_ranges(), TuningRange("power", [0.3, 0.6, 1.2], 0.1, 2.0)]
