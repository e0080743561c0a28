"""LAP-SGD, LPP-SGD and FSGDLA: groups of lock-free threads that average their model copies."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_flag, check_integer
from asgrad.methods.memory.base import Scheme
from asgrad.methods.memory.constants import (
    ALTERNATING,
    ATOMIC,
    BLOCKING,
    BLOCKS,
    GROUPS,
    KIND,
    LOCAL_FROM,
    OLDEST,
    PARTIAL_FROM,
    PERIOD,
    SAMPLED,
)
from asgrad.methods.parts.encoders.base import Shapes


@dataclass(frozen=True)
class LAP(Scheme):
    """LAP-SGD: groups of lock-free threads update separate model copies, averaged without blocking.

    After a group has taken K steps since the last averaging, the copies are updated with atomic
    additions: s_i = snapshot of x_i, a = mean of the s_i, x_i ← x_i + a − s_i. No concurrent step
    is lost. The run's model is the mean of the copies. A thread's delay counts only its group's
    steps, whereas the trace numbers the steps of all groups.

    The m threads of a group share their data: draw k of thread i uses the shard of thread
    (i + ⌊k/2⌋) mod m. With streaming data, every thread therefore reads all streams of its group.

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
    Chatterjee, Kungurtsev, Alistarh, arXiv 2203.06638. Deviations: the thread whose step
    triggers the averaging performs it for all copies; `oldest` is off by default; partial gradients
    are computed as in `PASSM`; blocks are disjoint, whereas the authors' can overlap by a tensor.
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
    reference: ClassVar[str] = "LAP-SGD, arXiv 2203.06638"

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

    def n_model_vectors(self, n_threads: int) -> int:
        """Return the model-sized vectors needed for group models, thread reads and averaging."""
        if n_threads < self.groups:
            raise AsgradError(
                f"{type(self).__name__}: each of the {self.groups} groups needs a thread, got "
                f"{n_threads} threads. Use more workers or fewer groups."
            )
        return 2 * self.groups + n_threads + 1

    def vector_indices(self, worker: int, n_threads: int) -> tuple[int, int]:
        """Return the indices of the model that the thread's group updates and of its read copy."""
        return worker * self.groups // n_threads, self.groups + worker

    def shard_group(self, worker: int, n_threads: int) -> range:
        """Return the threads in the same group as `worker`."""
        group = self.vector_indices(worker, n_threads)[0]
        return range(*(-(-index * n_threads // self.groups) for index in (group, group + 1)))

    def block(self, worker: int, dim: int, n_threads: int, shapes: Shapes = ()) -> tuple[int, int]:
        """Return the coordinate range that a thread updates with its partial gradients.

        The threads of a group divide the model among them, at tensor boundaries if there are enough
        tensors.
        """
        mates = self.shard_group(worker, n_threads)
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
    Chatterjee, Kungurtsev, Alistarh, arXiv 2203.06638. Deviations: as for `LAP`.
    """

    partial: bool = True

    name: ClassVar[str] = "lpp"
    reference: ClassVar[str] = "LPP-SGD, arXiv 2203.06638"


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
    Federated SGD with Local Asynchrony, ICDCS 2024; only part of the abstract was available.
    Deviations: those of `LAP`, and possibly others. `sampled` is ours; the authors' code for
    LPP-SGD always averages all copies.
    """

    partial: bool = True

    name: ClassVar[str] = "fsgdla"
    reference: ClassVar[str] = "FSGDLA, ICDCS 2024"
