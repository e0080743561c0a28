"""Links: models and gradients take time on their way, beside the computation."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, as_number, check_positive
from asgrad.kernels import inlined
from asgrad.kernels.timestamps import is_later
from asgrad.times.base import (
    LINK,
    NO_SERVER_LINK,
    Clock,
    PayloadSize,
    Scale,
    check_scale,
    expand_scale,
)
from asgrad.times.conditions import Condition

DOWN, UP = 0, 1  # the ways of the server's link: models, gradients


@inlined
def is_busy(server, way, now):
    """Say whether a message has to wait for its turn on the server's link."""
    return server[way]["head"] >= 0 or is_later(server[way]["free"], now)


@inlined
def received_at(links, server, worker, now):
    """Return when a model has reached its worker that goes now; the links are busy meanwhile.

    The server's link must be free. A message that waits for its worker's link has had its turn on
    the server's: it holds up nobody else.
    """
    server[DOWN]["free"] = now + server[DOWN]["seconds"]
    server[DOWN]["worker"] = worker
    alone = max(now, links[worker]["down_free"]) + links[worker]["download"]
    links[worker]["down_free"] = max(alone, server[DOWN]["free"])
    return links[worker]["down_free"] + links[worker]["latency"]


@inlined
def delivered_at(links, server, worker, now):
    """Return when a gradient that goes now has reached the server, likewise."""
    server[UP]["free"] = now + server[UP]["seconds"]
    server[UP]["worker"] = worker
    alone = max(now, links[worker]["up_free"]) + links[worker]["upload"]
    links[worker]["up_free"] = max(alone, server[UP]["free"])
    return links[worker]["up_free"] + links[worker]["latency"]


@inlined
def abort_transfers(links, server, worker, now):
    """Free the links of what is on its way to and from a worker: the rest of it is not sent."""
    links[worker]["down_free"] = min(links[worker]["down_free"], now)
    links[worker]["up_free"] = min(links[worker]["up_free"], now)
    for way in range(server.size):
        if server[way]["worker"] == worker:
            server[way]["free"] = min(server[way]["free"], now)


@dataclass(frozen=True)
class Links(Condition):
    """A model travels to its worker and a gradient back: latency + bytes/bandwidth each way.

    A link carries one message at a time in each direction, the first first; latency does not occupy
    it. The model of a job is sent when the job is assigned, while its worker may still compute
    another; a gradient is sent while its worker computes its next job, if it has one. The server's
    own link, where it has a bandwidth, carries the messages of all workers one after the other; one
    that waits for its worker's link holds up no other. Of a job that is called off, or lost with
    its worker, nothing more is sent: a message that waits gives up its turn, one that is on its way
    is broken off, and whoever is next goes at once. To call a job off takes no time itself.

    Parameters
    ----------
    latency : Scale >= 0
        Seconds each way: a number, one a worker, "linear" or "sqrt".
    bandwidth : Scale > 0
        Of every worker's link, in bytes a second; infinite by default.
    server_bandwidth : float > 0
        Of the link that all share.
    size : float >= 0, optional
        Bytes of a model; `compare` and `train` know them, 8 or 4 for each of its numbers.
    upload : float >= 0, optional
        Bytes of a gradient; by default those of the recipe's encoder's code, of as many numbers as
        a model has (of 8 bytes, if `size` is given), or without an encoder those of a model.
    """

    latency: Scale = 0.0
    bandwidth: Scale = math.inf
    server_bandwidth: float = math.inf
    size: float | None = None
    upload: float | None = None

    name: ClassVar[str] = "links"
    about: ClassVar[str] = "links"

    def __post_init__(self) -> None:
        for name in ("latency", "bandwidth"):
            object.__setattr__(self, name, check_scale("Links", name, getattr(self, name)))
        bandwidth = as_number("Links", "server_bandwidth", self.server_bandwidth)
        if not bandwidth > 0:
            raise AsgradError(f"Links: server_bandwidth must be > 0, got {bandwidth:g}.")
        object.__setattr__(self, "server_bandwidth", bandwidth)
        for name in ("size", "upload"):
            if getattr(self, name) is not None:
                check_positive("Links", name, getattr(self, name), zero=True)

    def sized(self, code: PayloadSize, dim: int | None, itemsize: int) -> Links:
        """Return the same where messages have the bytes that are left open, as far as known."""
        if self.bandwidth == self.server_bandwidth == math.inf:
            return self  # bytes take no time
        size = self.size
        if size is not None:
            dim, itemsize = max(1, round(size / 8)), 8
        elif dim is not None:
            size = float(dim * itemsize)
        if size is None or dim is None:
            return self
        upload = self.upload
        if upload is None:
            upload = size * float(code(dim, itemsize)) / (dim * itemsize)
        return replace(self, size=size, upload=upload)

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return the clock with links."""
        links = np.zeros(n_workers, LINK)
        bandwidth = expand_scale("Links", "bandwidth", self.bandwidth, n_workers, infinite=True)
        if not (bandwidth > 0).all():
            raise AsgradError(f"Links: bandwidth must be > 0, got {bandwidth.min():g}.")
        limited = bool(np.isfinite(bandwidth).any()) or math.isfinite(self.server_bandwidth)
        if limited and self.size is None:
            raise AsgradError(
                "Links: size must be given where a bandwidth is, the bytes of a model: 8 a number."
            )
        size = self.size or 0.0
        upload = size if self.upload is None else self.upload
        links["latency"] = expand_scale("Links", "latency", self.latency, n_workers)
        links["download"], links["upload"] = size / bandwidth, upload / bandwidth
        links["head"] = links["tail"] = -1
        server = NO_SERVER_LINK.copy()
        server["seconds"] = size / self.server_bandwidth, upload / self.server_bandwidth
        return clock._replace(links=links, server=server)
