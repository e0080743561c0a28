"""Shared-memory schemes: the protocols by which threads read and update the model."""

from __future__ import annotations

import math
from abc import ABC
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._compat.names import deprecated_names
from asgrad._utils.registry import label
from asgrad.encoders.base import Shapes
from asgrad.errors import AsgradError, check_flag, check_integer
from asgrad.memory.constants import (
    ALTERNATING,
    ATOMIC,
    BLOCKING,
    BLOCKS,
    DOWNPOUR,
    GROUPS,
    HALF_LOCKED,
    HOGWILD,
    KIND,
    LEASHED,
    LOCAL_FROM,
    LOCKED,
    MAX_RETRIES,
    NEVER,
    OLDEST,
    OWN_BLOCK,
    PARTIAL_FROM,
    PERIOD,
    SAMPLED,
    VECTORS_PER_THREAD,
)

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


class Scheme(ABC):
    """Base class of the protocols by which threads read and update a shared model."""

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    kind: ClassVar[int]
    """The update protocol's constant in `memory.constants`, for the compiled thread loop."""
    is_consistent: ClassVar[bool] = False
    """Whether every read returns a complete model version, which makes the run replayable."""

    takes_sparse: ClassVar[bool] = True
    """Whether the cost of a sparse update is proportional to its number of nonzeros."""
    knows_delays: ClassVar[bool] = True
    """Whether a thread knows the delay of a gradient when it applies it."""
    lag: ClassVar[str] = "τ_max + P − 1"
    """Formula for the most steps by which the model that a thread read lags the shared one."""

    @property
    def why_unbounded(self) -> str:
        """Reason why the delays do not bound a thread's read error; empty if they do.

        The read error is the distance between the model that the thread read and the shared model.
        """
        return ""

    @property
    def why_feedback_fails(self) -> str:
        """Reason why error feedback may never apply its residual, or "" if it always does."""
        alternates = self.settings().get(BLOCKS) == ALTERNATING
        return (
            "the residual may be discarded along with other threads' blocks" if alternates else ""
        )

    def lags(
        self, step: np.ndarray, read_step: np.ndarray, worker: np.ndarray, n_threads: int
    ) -> np.ndarray:
        """Return a bound on the number of steps between each gradient's view and the model.

        The bound includes writes that other threads had started but not finished at the read.

        Parameters
        ----------
        step, read_step, worker : numpy.ndarray of int, shape (n_gradients,)
            The step that applied each gradient, the step that it read, and its thread.
        n_threads : int
            Number of threads P.
        """
        return step - read_step + n_threads - 1

    @property
    def n_copies(self) -> int:
        """Number of model copies that thread groups update and average; 1 without groups."""
        return self.settings().get(GROUPS, 1)

    @property
    def takes_all(self) -> bool:
        """Whether every gradient updates all coordinates, rather than only its thread's block."""
        return BLOCKS not in self.settings()

    @property
    def needs_same_data(self) -> bool:
        """Whether threads need IID data, because each coordinate is trained by one thread only."""
        return self.settings().get(BLOCKS) == OWN_BLOCK

    @property
    def label(self) -> str:
        """The scheme in command-line syntax."""
        return label(self)

    def n_places(self, n_threads: int) -> int:
        """Return the number of model-sized vectors to allocate for `n_threads` threads."""
        return 1 + n_threads

    def places(self, worker: int, n_threads: int) -> tuple[int, int]:
        """Return the indices of two model-sized vectors used by thread `worker` of `n_threads`.

        The thread writes its updates to the first, and computes its gradients at the second.
        """
        return 0, 1 + worker

    def mates(self, worker: int, n_threads: int) -> range:
        """Return the threads that share their data shards with thread `worker` of `n_threads`."""
        return range(worker, worker + 1)

    def block(self, worker: int, dim: int, n_threads: int, shapes: Shapes = ()) -> tuple[int, int]:
        """Return the coordinate range [start, end) owned by a thread.

        Each block has ⌊d/P⌋ coordinates, and the last thread also gets the remainder.

        Parameters
        ----------
        worker : int
            Index of the thread.
        dim : int
            Model dimension d.
        n_threads : int
            Number of threads P.
        shapes : tuple of tuple of int
            Shapes of the model's tensors. Only schemes with groups use them.
        """
        size = dim // n_threads
        if size == 0 and BLOCKS in self.settings():
            raise AsgradError(
                f"{type(self).__name__}: the model needs at least one coordinate per thread, "
                f"got dimension {dim} for {n_threads} threads. Use fewer workers."
            )
        return worker * size, dim if worker == n_threads - 1 else (worker + 1) * size

    def settings(self) -> dict[int, int]:
        """Return the scheme's options for the compiled loop, keyed by `memory.constants` index."""
        return {KIND: self.kind}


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

    def n_places(self, n_threads: int) -> int:
        """Return the model-sized vectors to allocate: three per thread, and one for evaluation."""
        return 3 * n_threads + 1

    def places(self, worker: int, n_threads: int) -> tuple[int, int]:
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
    every : int >= 1, default 4
        Exchange interval K: K dense gradients, or sparse gradients with K·d nonzeros in total.

    References
    ----------
    Dean et al.: Large Scale Distributed Deep Networks, 2012. Deviations: the replicas are threads,
    and the server is a shared vector with stepsize γ instead of AdaGrad. Push and fetch happen
    together. Replicas use P γ, because with γ many replicas overshoot together.
    """

    every: int = 4

    name: ClassVar[str] = "downpour"
    reference: ClassVar[str] = "Downpour SGD, 2012"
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
        were
        merged in the same exchange.
        """
        order = np.argsort(step)
        starts_exchange = np.diff(read_step[order], prepend=-1) != 0
        # A change of thread also starts one, because initially all threads read step 0.
        starts_exchange |= np.diff(worker[order], prepend=-1) != 0
        index = np.arange(step.size)
        ahead = np.empty(step.size, np.int64)
        ahead[order] = index - np.maximum.accumulate(np.where(starts_exchange, index, 0))
        return step - read_step + (n_threads - 2) * ahead

    def n_places(self, n_threads: int) -> int:
        """Return the model-sized vectors to allocate: three per thread, plus the shared model."""
        return 1 + VECTORS_PER_THREAD * n_threads

    def places(self, worker: int, n_threads: int) -> tuple[int, int]:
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


@dataclass(frozen=True)
class LAP(Scheme):
    """LAP-SGD: groups of lock-free threads update separate model copies, averaged without blocking.

    After a group has taken K steps since the last averaging, the copies are updated with atomic
    additions: s_i = snapshot of x_i, a = mean of the s_i, x_i ← x_i + a − s_i. No concurrent step
    is lost. The run's model is the mean of the copies. A thread's delay counts only its group's
    steps, whereas the trace numbers the steps of all groups.

    The m threads of a group share their data: draw k of thread i uses the shard of thread (i +
    ⌊k/2⌋) mod m. With streaming data, every thread therefore reads all streams of its group.

    Parameters
    ----------
    groups : int >= 1, default 2
        Number of groups N, at most the number of threads. Threads are divided evenly.
    every : int >= 1, default 16
        Averaging interval K, in steps of one group.
    local_from : int >= 0, default 0
        Use K = 1 before this step of the run (post-local SGD).
    partial : bool, default False
        Use LPP-SGD: every second gradient of a thread updates only the thread's block, one of m per
        group. Blocks consist of entire tensors if the model has at least m of them. A group's data
        then have weight (m + 1)/2m, so use groups of equal size with non-IID data.
    partial_from : int >= 0, default 0
        Index of a thread's first gradient that may be partial.
    sampled : int >= 0, default 0
        Number of groups drawn at random for each averaging: at least 2, or 0 for all.
    blocking : bool, default False
        Whether threads wait for a running averaging before they start a gradient.
    oldest : bool, default False
        Count K from the lowest step count of any group at the last averaging, as the authors' code
        does, instead of the group's own. A group that is K steps ahead then averages after every
        step.

    References
    ----------
    Chatterjee, Kungurtsev, Alistarh: Scaling the Wild, 2022. Deviations: the thread whose step
    triggers the averaging performs it for all copies; `oldest` is off by default; partial gradients
    are computed as in `PASSM`.
    """

    groups: int = 2
    every: int = 16
    local_from: int = 0
    partial: bool = False
    partial_from: int = 0
    sampled: int = 0
    blocking: bool = False
    oldest: bool = False

    name: ClassVar[str] = "lap"
    reference: ClassVar[str] = "LAP-SGD, 2022"

    def __post_init__(self) -> None:
        caller = type(self).__name__
        for name, minimum in (("groups", 1), ("every", 1), ("local_from", 0), ("partial_from", 0)):
            check_integer(caller, name, getattr(self, name), minimum=minimum)
        check_integer(caller, "sampled", self.sampled, minimum=0, maximum=self.groups)
        if self.sampled == 1 < self.groups:
            raise AsgradError(
                f"{caller}: sampled must be at least 2, or 0 for all groups, got 1. Averaging "
                "a single copy has no effect."
            )
        check_flag(caller, "partial", self.partial)
        check_flag(caller, "blocking", self.blocking)
        check_flag(caller, "oldest", self.oldest)

    @property
    def why_unbounded(self) -> str:
        """Why delays do not bound the read error if groups are sampled; otherwise empty."""
        if self.sampled in (0, self.groups):
            return ""
        return "a group's updates may be left out of the averages for arbitrarily long"

    def n_places(self, n_threads: int) -> int:
        """Return the model-sized vectors needed for group models, thread reads and averaging."""
        if n_threads < self.groups:
            raise AsgradError(
                f"{type(self).__name__}: each of the {self.groups} groups needs a thread, got "
                f"{n_threads} threads. Use more workers or fewer groups."
            )
        return 2 * self.groups + n_threads + 1

    def places(self, worker: int, n_threads: int) -> tuple[int, int]:
        """Return the indices of the model that the thread's group updates and of its read copy."""
        return worker * self.groups // n_threads, self.groups + worker

    def mates(self, worker: int, n_threads: int) -> range:
        """Return the threads in the same group as `worker`."""
        group = self.places(worker, n_threads)[0]
        return range(*(-(-index * n_threads // self.groups) for index in (group, group + 1)))

    def block(self, worker: int, dim: int, n_threads: int, shapes: Shapes = ()) -> tuple[int, int]:
        """Return the coordinate range that a thread updates with its partial gradients.

        The threads of a group divide the model among them, at tensor boundaries if there are enough
        tensors.
        """
        mates = self.mates(worker, n_threads)
        sizes, rank = [size for size in map(math.prod, shapes) if size], mates.index(worker)
        if len(sizes) < len(mates):
            return super().block(rank, dim, len(mates))
        edges = _block_boundaries(sizes, len(mates))
        return edges[rank], edges[rank + 1]

    def settings(self) -> dict[int, int]:
        """Return the compiled loop's options: atomic updates, and how the groups are averaged."""
        blocks = {BLOCKS: ALTERNATING, PARTIAL_FROM: self.partial_from} if self.partial else {}
        return {
            KIND: ATOMIC,
            GROUPS: self.groups,
            PERIOD: self.every,
            LOCAL_FROM: self.local_from,
            SAMPLED: self.sampled or self.groups,
            BLOCKING: int(self.blocking),
            OLDEST: int(self.oldest),
            **blocks,
        }


def _block_boundaries(sizes: list[int], n_blocks: int) -> list[int]:
    """Return the boundaries of `n_blocks` blocks of similar size, each of one or more tensors."""
    edges, chosen = np.cumsum([0, *sizes]), [0]
    for block in range(1, n_blocks):
        nearest = int(np.abs(edges - edges[-1] * block / n_blocks).argmin())
        chosen.append(min(max(nearest, chosen[-1] + 1), len(sizes) - (n_blocks - block)))
    return [int(edges[index]) for index in (*chosen, -1)]


@dataclass(frozen=True)
class LPP(LAP):
    """LPP-SGD: LAP-SGD in which every second gradient of a thread updates only its own block.

    Parameters
    ----------
    groups, every, local_from, partial, partial_from, sampled, blocking, oldest
        See `LAP`. `partial` defaults to True.

    References
    ----------
    Chatterjee, Kungurtsev, Alistarh: Scaling the Wild, 2022. Deviations: as for `LAP`.
    """

    partial: bool = True

    name: ClassVar[str] = "lpp"
    reference: ClassVar[str] = "LPP-SGD, 2022"


@dataclass(frozen=True)
class FSGDLA(LAP):
    """FSGDLA: federated clients with lock-free threads, partial gradients and client sampling.

    This is `LAP` with `partial=True`, and its options give the ablations. For example, one thread
    per client is non-blocking local SGD.

    Parameters
    ----------
    groups, every, local_from, partial, partial_from, sampled, blocking, oldest
        See `LAP`. Each group is one client.

    References
    ----------
    Federated SGD with Local Asynchrony, ICDCS 2024; only the abstract was available. Deviations:
    those of `LAP`, and possibly others.
    """

    partial: bool = True

    name: ClassVar[str] = "fsgdla"
    reference: ClassVar[str] = "FSGDLA, ICDCS 2024"


__getattr__ = deprecated_names(__name__)
