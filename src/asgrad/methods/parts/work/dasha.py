"""DASHA-MVR: variance reduction with compressed messages."""

from __future__ import annotations

import math
from copy import copy
from dataclasses import dataclass
from typing import Any, ClassVar, Self

import numpy as np

from asgrad._base.defaults import (
    DefaultFloat,
    HasDefaults,
    track_defaults,
)
from asgrad.errors import AsgradError, check_fraction
from asgrad.methods.parts.work.estimator import SummedState


@track_defaults("b")
@dataclass(frozen=True)
class Dasha(SummedState, HasDefaults):
    """DASHA-MVR compresses changes of a variance-reduced gradient, so compression noise vanishes.

    Worker i sets h_i⁺ = ∇_i(x) + (1 − b)(h_i − ∇_i(its previous x)), on one minibatch. It sends
    m_i = C(h_i⁺ − h_i − a (g_i − h_i)), where C is the recipe's encoder, and adds m_i to g_i. The
    server adds m_i/N to g, for N workers, and sets x ← x − γ g. Alone, `dasha` means `sync+dasha`.
    Add an unbiased compressor, as in `dasha+rand-k`; stronger compression needs a smaller γ.

    Examples
    --------
    The two workers' losses have their minima at (0, 0) and (1, 1). The model converges to the mean,
    although each message has only one random coordinate.

    >>> import asgrad as ag
    >>> work = ag.work.Dasha(b=1)  # or "dasha:b=1"
    >>> def gradient(x, worker):
    ...     return x - worker
    >>> problem = ag.Problem(gradient=gradient, loss=lambda x: x @ (x - 1) / 2, dim=2, n_workers=2)
    >>> trace = ag.simulate(("sync", work, "rand-k:k=1"), "fixed", n_workers=2, steps=100)
    >>> ag.replay(trace, problem, 0.2).models[:, 0].round(5).tolist()
    [0.5, 0.5]

    Parameters
    ----------
    a : float in [0, 1], optional
        Defaults to 1/(2ω + 1), where ω is the variance of the encoder.
    b : float in [0, 1]
        Weight of the new gradient. With 1, a job costs one gradient instead of two, and the method
        is DASHA for exact gradients.

    References
    ----------
    Tyurin, Richtárik, arXiv 2202.01268. The rule follows the baseline `dasha` in
    github.com/adap/flower, not the paper's text. Deviations: that code starts h_i and g_i from an
    uncompressed large batch. Here they start at zero, and the first message is compressed too.
    g_i then needs on the order of 1/a steps to approach h_i, which slows short runs with a large ω.
    """

    a: float | None = None
    b: float = DefaultFloat(0.1)

    name: ClassVar[str] = "dasha"
    reference: ClassVar[str] = "DASHA, arXiv 2202.01268"
    default_method = "sync"
    _uses_only_operators = True
    worker_state = ("h", "g", "previous", "has_started")
    server_state = ("g",)
    _default_a = 1.0

    def __post_init__(self) -> None:
        if self.a is not None:
            check_fraction("Dasha", "a", self.a)
        object.__setattr__(self, "n", 1 if check_fraction("Dasha", "b", self.b) == 1 else 2)

    def for_encoder(self, variance: float) -> Self:
        """Return the estimator with a = 1/(2ω + 1) for ω = `variance`, unless the user set a."""
        if self.a is not None:
            return self
        if math.isnan(variance):
            raise AsgradError(
                "Dasha: the default of a needs an unbiased encoder, such as rand-k without "
                "feedback; use one, or set a, as in dasha:a=0.1."
            )
        estimator = copy(self)  # `a` stays None, because checkpoints store the label
        object.__setattr__(estimator, "_default_a", 1 / (2 * variance + 1))
        return estimator

    def shapes(self, dim: int, n_workers: int) -> dict[str, tuple[int, ...]]:
        """Return the shape of the flag, which depends neither on `dim` nor on `n_workers`."""
        return {"has_started": ()}

    def compute(self, job: Any) -> None:
        """Update h_i and g_i, and send m_i, for one `job`."""
        h = job.gradient(job.x)
        if job.has_started and self.b < 1:
            h += (1 - self.b) * (job.h - job.gradient(job.previous))
        a = self._default_a if self.a is None else self.a
        job.g += job.send(h - job.h - a * (job.g - job.h))
        job.h = h
        job.previous = job.x
        job.has_started = True

    def receive(self, server: Any, message: np.ndarray, job: Any) -> np.ndarray:
        """Add the `message` of one `job` to the `server`'s g, which is the mean of all g_i."""
        server.g += self._share(message, server, job)
        return message

    def direction(self, server: Any, total: np.ndarray) -> np.ndarray:
        """Return the `server`'s g. The weights in `total` would not keep it the mean of the g_i."""
        return server.g
