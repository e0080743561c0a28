"""Workers that fail as they send: a few in every round."""

from __future__ import annotations

from copy import copy
from dataclasses import dataclass
from typing import ClassVar, Self

import numpy as np

from asgrad.encoders.lossy import LossyChannel, message_fails
from asgrad.errors import AsgradError, check_flag, check_integer
from asgrad.kernels import inlined


@inlined
def _delay(parameters, g, worker, draw, key, memory, scratch):
    """Send what was late, and this gradient unless it is late itself."""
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
    """In every round f of the p workers fail as they send: their gradients come a round later.

    Whether a worker crashes and sends again what it had saved once it is back, or its message is
    dropped or slow: f gradients do not reach the others in time, and enter the next step. Chance
    says which f, a row of neighbours. A round is one draw of every worker; where steps take one
    gradient of each (`sync`), it is a step.

    With `substitute` nobody waits for what is missing: each worker takes its own gradient in place
    of those f, and goes on from x − γ (f/p) g, until they come.

    Parameters
    ----------
    n : int >= 1
        f, at most p.
    substitute : bool
        Take one's own gradients for the missing ones, at the price of another block of the model's
        size a worker.

    References
    ----------
    Nadiradze et al.: Elastic consistency, arXiv 2001.05918: the synchronous system with crash
    faults or late messages, and with substitution. Deviations: a gradient that is late is so for
    all others; there each may lack different ones.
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

    def among(self, n_workers: int) -> Self:
        """Return the faults of a run with so many workers."""
        if self.n > n_workers:
            raise AsgradError(
                f"Faults: n must be at most the number of workers, {n_workers}, got {self.n}."
            )
        made = copy(self)
        object.__setattr__(made, "_n_workers", n_workers)
        return made

    def parameters(self) -> np.ndarray:
        """Return f and p."""
        return np.array([self.n, max(self._n_workers, self.n)], np.float64)

    def n_blocks(self) -> int:
        """Return 1 for the gradient that is late, and 1 for the last one."""
        return 1 + self.substitute

    @property
    def local_drift(self) -> float:
        """f/p, with substitution."""
        return self.n / max(self._n_workers, self.n) if self.substitute else 0.0
