# mypy: allow-untyped-defs
"""Crash faults that delay a fixed number of gradients per round."""

from __future__ import annotations

from copy import copy
from dataclasses import dataclass
from typing import ClassVar, Self

import numpy as np

from asgrad.errors import AsgradError, check_flag, check_integer
from asgrad.kernels import inlined
from asgrad.methods.parts.encoders.lossy_channel import LossyChannel, message_fails


@inlined
def _delay(parameters, g, worker, draw, key, memory, scratch):
    """Send the previously delayed gradient, plus the current one unless it is delayed."""
    late, is_late = memory[memory.shape[0] - 1], message_fails(parameters, worker, draw, key)
    for i in range(g.shape[0]):
        for lane in range(g.shape[1]):
            now, before = g[i, lane], late[i, lane]
            if memory.shape[0] > 1:
                memory[0, i, lane] = now
            g[i, lane] = before if is_late else now + before
            late[i, lane] = now if is_late else 0


@dataclass(frozen=True)
class Faults(LossyChannel):
    """Crash faults delay the gradients of f random workers per round by one round.

    This models a worker that crashes and resends its saved gradient after recovery, or a message
    that is dropped or slow. Of the p workers, f with consecutive indices are chosen at random, and
    their gradients enter the next step. A round is one draw of every worker, which is one step for
    `sync`.

    With `substitute`, each worker replaces the f missing gradients by its own and continues from
    x − γ (f/p) g until they arrive.

    Examples
    --------
    One of four gradients is missing from the first step. Each later step also misses one, but
    receives the late one from the round before.

    >>> import asgrad as ag
    >>> encoder = ag.encoders.Faults(n=1)  # or "faults:n=1"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=4)  # f(x) = x
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=4, steps=3)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [0.75, 1.0, 1.0]

    Parameters
    ----------
    n : int >= 1
        Faulty workers per round, f; at most the number of workers.
    substitute : bool
        Substitute the local gradient for the missing ones. Stores one more model-sized block per
        worker.

    References
    ----------
    Nadiradze et al.: Elastic consistency, arXiv 2001.05918, the synchronous system with crash
    faults or late messages, and with substitution. Deviations: a late gradient is late for all
    workers; in the paper, each worker may miss different gradients.
    """

    n: int = 1
    substitute: bool = False

    name: ClassVar[str] = "faults"
    reference: ClassVar[str] = "arXiv 2001.05918"
    kernel: ClassVar = _delay
    _n_workers = 0

    def __post_init__(self) -> None:
        check_integer("Faults", "n", self.n, minimum=1)
        check_flag("Faults", "substitute", self.substitute)

    def for_workers(self, n_workers: int) -> Self:
        """Return a copy configured for `n_workers` workers; raise if `n` exceeds that number."""
        if self.n > n_workers:
            raise AsgradError(
                f"Faults: n must be at most {n_workers} (the number of workers), got {self.n}."
            )
        encoder = copy(self)
        object.__setattr__(encoder, "_n_workers", n_workers)
        return encoder

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: the numbers of faulty workers and of all workers."""
        return np.array([self.n, max(self._n_workers, self.n)], np.float64)

    def n_blocks(self) -> int:
        """Return the vectors per worker: its late gradient and, with `substitute`, its latest."""
        return 1 + self.substitute

    @property
    def local_drift(self) -> float:
        """The fraction of gradients that a worker replaces by its own; 0 without `substitute`."""
        return self.n / max(self._n_workers, self.n) if self.substitute else 0.0
