"""How threads read and write the one model, a class each."""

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
    ATOMIC,
    BLOCKS,
    ALTERNATING,
    DOWNPOUR,
    GROUPS,
    HALF_LOCKED,
    HOGWILD,
    KIND,
    LEASHED,
    LOCAL_FROM,
    LOCKED,
    MAX_RETRIES,
    VECTORS_PER_THREAD,
    NEVER,
    OLDEST,
    OWN_BLOCK,
    PARTIAL_FROM,
    PERIOD,
    SAMPLED,
    BLOCKING,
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

_MOST_MODELS = 2**20  # times the dimension it is still an int64


class Scheme(ABC):
    """How threads that share memory read the model, and write to it."""

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    kind: ClassVar[int]
    """By which the loop of the threads knows it."""
    is_consistent: ClassVar[bool] = False
    """Whether a thread only ever reads a model that a step has left, so that a trace gives back the
    run."""

    takes_sparse: ClassVar[bool] = True
    """Whether a sparse gradient costs what it touches."""
    knows_delays: ClassVar[bool] = True
    """Whether a thread that writes a gradient knows how late that is."""
    lag: ClassVar[str] = "τ_max + P − 1"
    """Of how many steps views are from the model at most."""

    @property
    def why_unbounded(self) -> str:
        """Why delays do not bound how far views are from the model, "" where they do."""
        return ""

    @property
    def why_feedback_fails(self) -> str:
        """Why what an encoder keeps back may never come, "" where it does."""
        by_turns = self.settings().get(BLOCKS) == ALTERNATING
        return "what was kept back may be thrown away with other blocks" if by_turns else ""

    def lags(
        self, step: np.ndarray, read_step: np.ndarray, worker: np.ndarray, n_threads: int
    ) -> np.ndarray:
        """Return of how many steps the view of each gradient may be from the model, by the steps
        that it made and had read: others may be in the midst of writes that they began before."""
        return step - read_step + n_threads - 1

    @property
    def n_copies(self) -> int:
        """Return how many copies of the model are averaged."""
        return self.settings().get(GROUPS, 1)

    @property
    def takes_all(self) -> bool:
        """Whether the model has all of each gradient, not only a block of it."""
        return BLOCKS not in self.settings()

    @property
    def needs_same_data(self) -> bool:
        """Whether coordinates only ever see the data of one thread."""
        return self.settings().get(BLOCKS) == OWN_BLOCK

    @property
    def label(self) -> str:
        """The scheme as the command line takes it."""
        return label(self)

    def n_places(self, n_threads: int) -> int:
        """Return how many vectors of the model's size there are, whoever uses them."""
        return 1 + n_threads

    def places(self, worker: int, n_threads: int) -> tuple[int, int]:
        """Return where the model of a thread stands, and where it puts what it reads."""
        return 0, 1 + worker

    def mates(self, worker: int, n_threads: int) -> range:
        """Return the threads that have their rows in common with one."""
        return range(worker, worker + 1)

    def block(self, worker: int, dim: int, n_threads: int, shapes: Shapes = ()) -> tuple[int, int]:
        """Return which coordinates a thread owns, the first and the one after the last: ⌊d/P⌋, and
        the rest for the last thread."""
        size = dim // n_threads
        if size == 0 and BLOCKS in self.settings():
            raise AsgradError(
                f"{type(self).__name__}: each of the {n_threads} threads needs a coordinate of its "
                f"own, the model has {dim}; give the problem fewer workers."
            )
        return worker * size, dim if worker == n_threads - 1 else (worker + 1) * size

    def settings(self) -> dict[int, int]:
        """Return what the loop of the threads reads of the scheme."""
        return {KIND: self.kind}


@dataclass(frozen=True)
class Hogwild(Scheme):
    """Hogwild!: all read and write as they like; a write may undo part of another.

    x_j ← x_j − γ g_j, coordinate by coordinate. For sparse gradients, which seldom meet. A run
    cannot be replayed.

    References
    ----------
    Niu, Recht, Ré, Wright, arXiv 1106.5730. Deviations: a thread copies the model before it
    computes, and one gradient has as many rows as the problem's batch.
    """

    name: ClassVar[str] = "hogwild"
    reference: ClassVar[str] = "Hogwild!, arXiv 1106.5730"
    kind: ClassVar[int] = HOGWILD

    @property
    def why_unbounded(self) -> str:
        """Return what a thread does that is held up between its read and its write."""
        return "a write may undo any number of others"


@dataclass(frozen=True)
class Atomic(Scheme):
    """Hogwild! with atomic additions: reads are torn, but nothing that is written is lost.

    References
    ----------
    Niu, Recht, Ré, Wright, arXiv 1106.5730, Algorithm 1. Deviations: as of `Hogwild`.
    """

    name: ClassVar[str] = "atomic"
    reference: ClassVar[str] = "Hogwild!, arXiv 1106.5730, Alg. 1"
    kind: ClassVar[int] = ATOMIC


@dataclass(frozen=True)
class ASSM(Scheme):
    """ASSM: one thread writes at a time, under a lock; reads are free, and may be torn.

    References
    ----------
    Kungurtsev, Egan, Chatterjee, Alistarh, arXiv 1905.11845. Deviations: momentum is a choice.
    """

    name: ClassVar[str] = "assm"
    reference: ClassVar[str] = "arXiv 1905.11845"
    kind: ClassVar[int] = HALF_LOCKED


@dataclass(frozen=True)
class Locked(Scheme):
    """Lock-based asynchronous SGD: a lock around the copy and around the update.

    Reads are consistent, and a run replays bit for bit.

    References
    ----------
    As Bäckström, Papatriantafilou, Tsigas, IPDPS 2021, compare with. Deviations: none.
    """

    name: ClassVar[str] = "locked"
    reference: ClassVar[str] = "Leashed-SGD, IPDPS 2021"
    kind: ClassVar[int] = LOCKED
    is_consistent: ClassVar[bool] = True


@dataclass(frozen=True)
class Leashed(Scheme):
    """Leashed-SGD: a step is a new vector, published by compare-and-swap if no other came first.

    A thread computes at the published vector itself, without a copy, copies the latest, applies its
    gradient and swaps; if that fails it tries again with the same gradient, at most T_p times, and
    then drops it. Reads are consistent, no thread waits for another, and a run replays bit for bit.
    At most 3 P vectors are in use for P threads.

    Parameters
    ----------
    max_retries : int >= 0 or inf
        T_p, failures that a gradient survives: 0 is one attempt.

    References
    ----------
    Bäckström, Papatriantafilou, Tsigas, IPDPS 2021. Deviations: none.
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
        """Return 3 a thread, and one for whoever looks at the model beside them."""
        return 3 * n_threads + 1

    def places(self, worker: int, n_threads: int) -> tuple[int, int]:
        """Return 0 twice: a thread reads what is published."""
        return 0, 0

    def settings(self) -> dict[int, int]:
        """Return the kind, and T_p."""
        retries = NEVER if self.max_retries == math.inf else int(self.max_retries)
        return {KIND: self.kind, MAX_RETRIES: retries}


@dataclass(frozen=True)
class Downpour(Scheme):
    """Downpour SGD: each thread has a copy of the model, and now and then brings what it has done.

    Thread i makes steps x_i ← x_i − P γ g. Once it has written K numbers for each coordinate it
    exchanges, under a lock: x ← x + (x_i − r_i)/P, x_i ← x, r_i ← x. So each gradient moves the
    model by γ g, as with other schemes, and meanwhile a thread goes as far as all P may have gone
    together. For sparse gradients and large models: threads that write to one vector wait for each
    other's cache lines. Not for stepsizes of which one thread could not bear P times as much. A run
    of several threads cannot be replayed.

    Parameters
    ----------
    every : int >= 1
        K: after so many gradients, of sparse ones after as many as touch so many models.

    References
    ----------
    Dean et al.: Large Scale Distributed Deep Networks, 2012. Deviations: threads and a shared
    vector are its replicas and their server, which has γ in place of AdaGrad; it pushes and fetches
    at once; P γ stands in a replica for γ, with which many of them overshoot together.
    """

    every: int = 4

    name: ClassVar[str] = "downpour"
    reference: ClassVar[str] = "Downpour SGD, 2012"
    kind: ClassVar[int] = DOWNPOUR
    knows_delays: ClassVar[bool] = False
    lag: ClassVar[str] = "τ + (P − 2) i"

    def __post_init__(self) -> None:
        check_integer("Downpour", "every", self.every, minimum=1, maximum=_MOST_MODELS)

    def lags(
        self, step: np.ndarray, read_step: np.ndarray, worker: np.ndarray, n_threads: int
    ) -> np.ndarray:
        """Return τ + (P − 2) i, i of the steps that were brought with this one and before it."""
        order = np.argsort(step)
        begins = np.diff(read_step[order], prepend=-1) != 0
        begins |= np.diff(worker[order], prepend=-1) != 0  # at first all have read the same
        at = np.arange(step.size)
        ahead = np.empty(step.size, np.int64)
        ahead[order] = at - np.maximum.accumulate(np.where(begins, at, 0))
        return step - read_step + (n_threads - 2) * ahead

    def n_places(self, n_threads: int) -> int:
        """Return how many there are with the model itself."""
        return 1 + VECTORS_PER_THREAD * n_threads

    def places(self, worker: int, n_threads: int) -> tuple[int, int]:
        """Return the thread's copy twice: it reads what it changes."""
        return 1 + worker, 1 + worker

    def settings(self) -> dict[int, int]:
        """Return the kind, and K."""
        return {KIND: self.kind, PERIOD: self.every}


@dataclass(frozen=True)
class PASSM(Scheme):
    """PASSM: each thread reads everything and writes only its own block, so that no two ever meet.

    Blocks are of ⌊d/P⌋ coordinates, the last thread has the rest. Coordinates of a block only ever
    see the data of their thread: give all the same (split="shared").

    Parameters
    ----------
    alternate : bool
        PASSM+: every other gradient of a thread is written whole, by atomic additions.

    References
    ----------
    Kungurtsev, Egan, Chatterjee, Alistarh, arXiv 1905.11845. Deviations: only of a PyTorch module
    does a partial gradient take less time; of other problems the whole is computed.
    """

    alternate: bool = False

    name: ClassVar[str] = "passm"
    reference: ClassVar[str] = "arXiv 1905.11845"

    def __post_init__(self) -> None:
        check_flag("PASSM", "alternate", self.alternate)

    def settings(self) -> dict[int, int]:
        """Return how threads write, and which blocks."""
        if self.alternate:
            return {KIND: ATOMIC, BLOCKS: ALTERNATING}
        return {KIND: HOGWILD, BLOCKS: OWN_BLOCK}


@dataclass(frozen=True)
class LAP(Scheme):
    """LAP-SGD: groups of lock-free threads, each on its own copy, averaged while they go on.

    Once a group has made K steps since the last time: s_i = copy of x_i, a = mean of the s_i,
    x_i ← x_i + a − s_i, by atomic additions, so that no step that is made meanwhile is lost. The
    model of the run is the mean of the copies. A thread's delay counts the steps of its group; the
    trace numbers all. The threads of a group have their rows in common: draw k of its i-th thread
    is of the rows of its (i + k)-th, round and round. So each reads all their streams, where
    data are such.

    Parameters
    ----------
    groups : int >= 1
        N, at most as many as threads, who are shared out evenly.
    every : int >= 1
        K, the steps of a group after which copies are averaged.
    local_from : int >= 0
        Before this step of the run K is 1 ("post-local").
    partial : bool
        LPP-SGD: every other gradient of a thread changes only its own block, one of as many as its
        group has threads: whole tensors, where the model has so many.
    partial_from : int >= 0
        From which of its gradients on.
    sampled : int >= 0
        How many groups are averaged, drawn anew each time; 0: all. One alone would change nothing.
    blocking : bool
        Whether no thread begins a gradient while copies are averaged.
    oldest : bool
        K counts from the lowest count that any group had at the last average, as in the authors'
        code, not from the group's own: one that is K steps ahead then averages after every step.

    References
    ----------
    Chatterjee, Kungurtsev, Alistarh: Scaling the Wild, 2022. Deviations: the thread whose step
    makes it due averages all copies; `oldest` is off by default; partial gradients as of `PASSM`.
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
        owner = type(self).__name__
        for name, least in (("groups", 1), ("every", 1), ("local_from", 0), ("partial_from", 0)):
            check_integer(owner, name, getattr(self, name), minimum=least)
        check_integer(owner, "sampled", self.sampled, minimum=0, maximum=self.groups)
        if self.sampled == 1 < self.groups:
            raise AsgradError(
                f"{owner}: sampled must be at least 2, or 0 for all groups, got 1; one copy is its "
                "own average."
            )
        check_flag(owner, "partial", self.partial)
        check_flag(owner, "blocking", self.blocking)
        check_flag(owner, "oldest", self.oldest)

    @property
    def why_unbounded(self) -> str:
        """Return what averages of samples do."""
        if self.sampled in (0, self.groups):
            return ""
        return "what a group did may long be left out of averages"

    def n_places(self, n_threads: int) -> int:
        """Return how many copies there are of groups, threads and averages."""
        if n_threads < self.groups:
            raise AsgradError(
                f"{type(self).__name__}: each of the {self.groups} groups needs a thread, got "
                f"{n_threads}; give the problem more workers, or ask for fewer groups."
            )
        return 2 * self.groups + n_threads + 1

    def places(self, worker: int, n_threads: int) -> tuple[int, int]:
        """Return the place of the group's copy, and the thread's own behind those."""
        return worker * self.groups // n_threads, self.groups + worker

    def mates(self, worker: int, n_threads: int) -> range:
        """Return the threads of its group."""
        group = self.places(worker, n_threads)[0]
        return range(*(-(-each * n_threads // self.groups) for each in (group, group + 1)))

    def block(self, worker: int, dim: int, n_threads: int, shapes: Shapes = ()) -> tuple[int, int]:
        """Return the block of a thread among those of its group; of whole tensors, where there are
        enough of them."""
        mates = self.mates(worker, n_threads)
        sizes, place = [size for size in map(math.prod, shapes) if size], mates.index(worker)
        if len(sizes) < len(mates):
            return super().block(place, dim, len(mates))
        edges = _between_tensors(sizes, len(mates))
        return edges[place], edges[place + 1]

    def settings(self) -> dict[int, int]:
        """Return all of them."""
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


def _between_tensors(sizes: list[int], n_blocks: int) -> list[int]:
    """Return where blocks of about equal size begin, and the last ends; each has a tensor."""
    edges, chosen = np.cumsum([0, *sizes]), [0]
    for block in range(1, n_blocks):
        nearest = int(np.abs(edges - edges[-1] * block / n_blocks).argmin())
        chosen.append(min(max(nearest, chosen[-1] + 1), len(sizes) - (n_blocks - block)))
    return [int(edges[at]) for at in (*chosen, -1)]


@dataclass(frozen=True)
class LPP(LAP):
    """LPP-SGD: LAP-SGD in which every other gradient of a thread is of its own block only.

    Parameters
    ----------
    groups, every, local_from, partial, partial_from, sampled, blocking, oldest
        As of `LAP`.

    References
    ----------
    Chatterjee, Kungurtsev, Alistarh: Scaling the Wild, 2022. Deviations: those of `LAP`.
    """

    partial: bool = True

    name: ClassVar[str] = "lpp"
    reference: ClassVar[str] = "LPP-SGD, 2022"


@dataclass(frozen=True)
class FSGDLA(LAP):
    """FSGDLA: clients of lock-free threads each, partial gradients, copies averaged by samples.

    It is `LAP` with partial gradients, whose switches make its ablations: one thread a client is
    non-blocking local SGD.

    Parameters
    ----------
    groups, every, local_from, partial, partial_from, sampled, blocking, oldest
        As of `LAP`; the groups are the clients.

    References
    ----------
    Federated SGD with Local Asynchrony, ICDCS 2024, of which only the abstract was at hand.
    Deviations: unknown, and those of `LAP`.
    """

    partial: bool = True

    name: ClassVar[str] = "fsgdla"
    reference: ClassVar[str] = "FSGDLA, ICDCS 2024"


__getattr__ = deprecated_names(__name__)
