"""Shared-memory schemes: the protocols by which threads read and update one model.

The schemes of `lap_sgd`, which average several models, are exported here too, so that this module
lists every scheme that can be selected by name.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_flag, check_integer
from asgrad.methods.memory.base import Scheme
from asgrad.methods.memory.constants import (
    ALTERNATING,
    ATOMIC,
    BLOCKS,
    DOWNPOUR,
    HALF_LOCKED,
    HOGWILD,
    KIND,
    LEASHED,
    LOCKED,
    MAX_RETRIES,
    NEVER,
    OWN_BLOCK,
    PERIOD,
    VECTORS_PER_THREAD,
)
from asgrad.methods.memory.lap_sgd import FSGDLA, LAP, LPP

__all__ = [
    "ASSM",
    "Atomic",
    "Downpour",
    "FSGDLA",
    "Hogwild",
    "LAP",
    "LPP",
    "Leashed",
    "Locked",
    "PASSM",
    "Scheme",
]

_MAX_INTERVAL = 2**20  # its product with the dimension must fit in an int64


@dataclass(frozen=True)
class Hogwild(Scheme):
    """Hogwild!: lock-free reads and writes, in which one update may overwrite part of another.

    The update is x_j ← x_j − γ g_j, coordinate by coordinate. It is intended for sparse gradients,
    which rarely collide. Runs with several threads cannot be replayed.

    References
    ----------
    Niu, Recht, Ré, Wright, arXiv 1106.5730. Deviations: a thread copies the model before computing
    a dense gradient, and a gradient uses the problem's batch size.
    """

    name: ClassVar[str] = "hogwild"
    reference: ClassVar[str] = "Hogwild!, arXiv 1106.5730"
    kind: ClassVar[int] = HOGWILD

    @property
    def why_unbounded(self) -> str:
        """Why delays do not bound the read error: a preempted thread overwrites later updates."""
        return "a write may undo any number of others"


@dataclass(frozen=True)
class Atomic(Scheme):
    """Hogwild! with atomic additions: reads may be inconsistent, but no update is lost.

    References
    ----------
    Niu, Recht, Ré, Wright, arXiv 1106.5730, Algorithm 1. Deviations: as for `Hogwild`.
    """

    name: ClassVar[str] = "atomic"
    reference: ClassVar[str] = "Hogwild!, arXiv 1106.5730, Alg. 1"
    kind: ClassVar[int] = ATOMIC


@dataclass(frozen=True)
class ASSM(Scheme):
    """ASSM: writes take a lock, while reads are lock-free and may be inconsistent.

    References
    ----------
    Kungurtsev, Egan, Chatterjee, Alistarh, arXiv 1905.11845. Deviations: momentum is optional.
    """

    name: ClassVar[str] = "assm"
    reference: ClassVar[str] = "arXiv 1905.11845"
    kind: ClassVar[int] = HALF_LOCKED


@dataclass(frozen=True)
class Locked(Scheme):
    """Lock-based asynchronous SGD: one lock protects both reading and updating the model.

    Reads are consistent, and a run replays bit for bit.

    References
    ----------
    The baseline of Bäckström, Walulya, Papatriantafilou, Tsigas, IPDPS 2021. Deviations: none.
    """

    name: ClassVar[str] = "locked"
    reference: ClassVar[str] = "Leashed-SGD, IPDPS 2021"
    kind: ClassVar[int] = LOCKED
    is_consistent: ClassVar[bool] = True


@dataclass(frozen=True)
class Leashed(Scheme):
    """Leashed-SGD: each step writes a new model vector and publishes it by compare-and-swap.

    A thread computes its gradient directly at the published vector. It then applies the gradient to
    a copy of the latest model and tries to publish the copy. If another thread published first, it
    retries with the same gradient up to T_p times and then drops it. Reads are consistent, no
    thread blocks another, and a run replays bit for bit. P threads use at most 3P vectors.

    Parameters
    ----------
    max_retries : int >= 0 or inf, default inf
        Persistence bound T_p: the number of retries after a failed swap. 0 allows one attempt.

    References
    ----------
    Bäckström, Walulya, Papatriantafilou, Tsigas, IPDPS 2021. Deviations: none.
    """

    max_retries: float = math.inf

    name: ClassVar[str] = "leashed"
    reference: ClassVar[str] = "Leashed-SGD, IPDPS 2021"
    kind: ClassVar[int] = LEASHED
    is_consistent: ClassVar[bool] = True
    takes_sparse: ClassVar[bool] = False

    def __post_init__(self) -> None:
        if self.max_retries != math.inf:
            check_integer("Leashed", "max_retries", self.max_retries, minimum=0, maximum=NEVER - 1)

    def n_model_vectors(self, n_threads: int) -> int:
        """Return the model-sized vectors to allocate: three per thread, and one for evaluation."""
        return 3 * n_threads + 1

    def vector_indices(self, worker: int, n_threads: int) -> tuple[int, int]:
        """Return vector 0 for writing and reading; threads start there and own no fixed vector."""
        return 0, 0

    def settings(self) -> dict[int, int]:
        """Return the compiled loop's options: the update protocol and the retry limit."""
        retries = NEVER if self.max_retries == math.inf else int(self.max_retries)
        return {KIND: self.kind, MAX_RETRIES: retries}


@dataclass(frozen=True)
class Downpour(Scheme):
    """Downpour SGD: each thread updates a local model copy and merges it periodically.

    Thread i takes steps x_i ← x_i − P γ g. After writing K values per coordinate, it performs an
    exchange under a lock: x ← x + (x_i − r_i)/P, x_i ← x, r_i ← x. Each gradient therefore moves
    the shared model by γ g, as in the other schemes, while a local copy moves as far as all P
    threads would together.

    Use it for sparse gradients and large models, where threads that write to one vector contend for
    cache lines. Sequential SGD must be stable at stepsize P γ. Runs with several threads cannot be
    replayed.

    Parameters
    ----------
    every : int in [1, 2^20], default 4
        Exchange interval K: K dense gradients, or sparse gradients with K·d nonzeros in total.

    References
    ----------
    Dean et al.: Large Scale Distributed Deep Networks, 2012. Deviations: the replicas are threads,
    and the server is a shared vector with stepsize γ instead of AdaGrad. Push and fetch happen
    together. Replicas use P γ, because with γ many replicas overshoot together.
    """

    every: int = 4

    name: ClassVar[str] = "downpour"
    reference: ClassVar[str] = "Dean et al., NeurIPS 2012"
    kind: ClassVar[int] = DOWNPOUR
    knows_delays: ClassVar[bool] = False
    lag: ClassVar[str] = "τ + (P − 2) i"

    def __post_init__(self) -> None:
        check_integer("Downpour", "every", self.every, minimum=1, maximum=_MAX_INTERVAL)

    def lags(
        self, step: np.ndarray, read_step: np.ndarray, worker: np.ndarray, n_threads: int
    ) -> np.ndarray:
        """Return a bound on how many steps each gradient's local model differs from the shared one.

        The bound is τ + (P − 2) i for delay τ and P threads, where i counts the earlier steps that
        were merged in the same exchange.
        """
        order = np.argsort(step)
        starts_exchange = np.diff(read_step[order], prepend=-1) != 0
        # A change of thread also starts one, because initially all threads read step 0.
        starts_exchange |= np.diff(worker[order], prepend=-1) != 0
        index = np.arange(step.size)
        ahead = np.empty(step.size, np.int64)
        ahead[order] = index - np.maximum.accumulate(np.where(starts_exchange, index, 0))
        return step - read_step + (n_threads - 2) * ahead

    def n_model_vectors(self, n_threads: int) -> int:
        """Return the model-sized vectors to allocate: three per thread, plus the shared model."""
        return 1 + VECTORS_PER_THREAD * n_threads

    def vector_indices(self, worker: int, n_threads: int) -> tuple[int, int]:
        """Return the index of the thread's local model twice, since it reads what it updates."""
        return 1 + worker, 1 + worker

    def settings(self) -> dict[int, int]:
        """Return the compiled loop's options: the update protocol and the exchange interval."""
        return {KIND: self.kind, PERIOD: self.every}


@dataclass(frozen=True)
class PASSM(Scheme):
    """PASSM: each thread reads the full model but writes only its own block, without collisions.

    Each block has ⌊d/P⌋ coordinates, and the last thread also gets the remainder. A block is
    trained on its own thread's data (with `alternate`, mostly on it), so all threads need the same
    data: use `split="shared"`.

    Parameters
    ----------
    alternate : bool, default False
        Use PASSM+, which applies every second gradient of a thread in full, with atomic additions.

    References
    ----------
    Kungurtsev, Egan, Chatterjee, Alistarh, arXiv 1905.11845. Deviations: a partial gradient is
    cheaper only for PyTorch modules; other problems compute the full gradient.
    """

    alternate: bool = False

    name: ClassVar[str] = "passm"
    reference: ClassVar[str] = "arXiv 1905.11845"

    def __post_init__(self) -> None:
        check_flag("PASSM", "alternate", self.alternate)

    def settings(self) -> dict[int, int]:
        """Return the compiled loop's options: the update protocol and the block to write."""
        if self.alternate:
            return {KIND: ATOMIC, BLOCKS: ALTERNATING}
        return {KIND: HOGWILD, BLOCKS: OWN_BLOCK}
