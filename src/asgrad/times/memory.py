"""The condition that gives reads and writes of a shared model a duration."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from asgrad.errors import AsgradError, check_positive
from asgrad.times.base import Clock
from asgrad.times.conditions import Condition
from asgrad.times.links import Links


@dataclass(frozen=True)
class Memory(Condition):
    """The workers are threads, which take time to read and write one shared model.

    With `locked`, `assm` and `leashed`, the threads contend for the model. Every other method pays
    one read and one write per job, without contention, which is generous to `sync`. Each simulated
    thread has its own processor.

    Parameters
    ----------
    write : float > 0
        Seconds to apply one gradient, whether it is compressed or not. Required, because it
        decides the result.
    read : float >= 0, optional
        Seconds to copy the model. Defaults to `write`.

    Notes
    -----
    To choose `write`, time one update ``x -= lr * g`` and one gradient of your model. If a
    simulated gradient takes one second, `write` is the ratio of those two times. The schemes begin
    to differ as the number of threads times `write` approaches 1. This command compares them::

        asgrad compare --methods hogwild,locked,leashed,sync --workers 64 --split shared \\
            --times gamma:scale=1,k=16+memory:write=0.05 --no-tune-momentum
    """

    write: float | None = None
    read: float | None = None

    name: ClassVar[str] = "memory"
    about: ClassVar[str] = Links.about

    def __post_init__(self) -> None:
        if self.read is not None:
            check_positive("Memory", "read", self.read, zero=True)
        if self.write is None:
            raise AsgradError(
                "Memory: write is required: the seconds that applying one gradient takes, as in "
                "memory:write=0.05. See help(ag.times.Memory) for how to choose it."
            )
        check_positive("Memory", "write", self.write)

    @property
    def seconds(self) -> tuple[float, float]:
        """The durations of a read and of a write."""
        assert self.write is not None
        return self.write if self.read is None else self.read, self.write

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return `clock` with a link per thread, which takes as long as the memory."""
        read, write = self.seconds
        return Links(bandwidth=1.0, size=read, upload=write).add_to(clock, n_workers)
