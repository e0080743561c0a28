"""What a user says of threads that share one model."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from asgrad._compat.members import has_deprecated_members
from asgrad._compat.parameters import accepts_deprecated_keywords
from asgrad._utils.registry import build
from asgrad.errors import check_flag, check_integer, check_type
from asgrad.memory import schemes
from asgrad.memory.schemes import Leashed, Scheme

_MOST_THREADS = 1024


@has_deprecated_members
@accepts_deprecated_keywords
@dataclass(frozen=True)
class SharedMemory:
    """Threads that share one model in memory: there is no server, each goes on with itself.

    The method is `pure`. Gradients, reads and writes are compiled and need no lock of Python's; a
    problem in plain Python or PyTorch computes its gradients there, and shares the model all the
    same. Only the time at which threads come to read and write decides what a run turns into.

    Parameters
    ----------
    threads : int in [1, 1024], optional
        P. By default, and at most, the problem's n_workers, which it must be: thread i computes
        gradients of f_i. More than there are processors take turns, and come back with long delays.
    scheme : Scheme or str
        How they read and write: `Leashed()`, "leashed:max_retries=0", "locked", "assm", "atomic",
        "hogwild", "downpour", "passm", "lap", "lpp", "fsgdla".
    measure_every : int >= 1
        Of so many jobs of a thread, in the mean, one has its view measured: ‖x_now − view‖/γ when
        its gradient is used, of which the constant B of elastic consistency is a bound. Of dense
        gradients that are written in place so has every job that is later than all its thread's
        before. The length of every gradient is measured, for M.
    balanced : bool
        Every thread does as many of the run's `steps` or `jobs`, and waits at the end for the
        others. With `reshuffle`, and as many batches as there are, that is an epoch: otherwise a
        faster thread takes rows twice, and a slower one leaves some out.
    """

    threads: int | None = None
    scheme: Any = field(default_factory=Leashed)
    measure_every: int = 32
    balanced: bool = False

    def __post_init__(self) -> None:
        owner = type(self).__name__
        if self.threads is not None:
            check_integer(owner, "threads", self.threads, minimum=1, maximum=_MOST_THREADS)
        check_integer(owner, "measure_every", self.measure_every, minimum=1)
        check_flag(owner, "balanced", self.balanced)
        if isinstance(self.scheme, str):
            object.__setattr__(self, "scheme", build("scheme", schemes, self.scheme))
        check_type(owner, "scheme", self.scheme, Scheme, "ag.memory.Leashed()")

    @property
    def times_label(self) -> str:
        """What a trace says of the times in it."""
        return f"measured:{self.scheme.label}"
