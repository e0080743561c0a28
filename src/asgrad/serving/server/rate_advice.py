"""The factor for the workers' learning rate with which adaptive optimizers match DDP.

Adam divides a gradient by its root mean square, which is mostly noise. With c times the samples,
that noise is √c times smaller, so DDP's steps along the true gradient are √c times longer. Here
each worker divides by the noise of its own batch, and the mean of their steps lacks that factor.
c is the workers' total speed over that of the fastest. In long rounds, the factor does not make
the run match DDP, so it is given only as a limit for a cautious rate.

The server prints the factor once the expected number of workers have joined, at least two are
present, and each has sent five updates. It measures their speeds in samples per second, and
measures again only if more workers are present than before. All optimizers must be adaptive, that
is, have the option `betas`, `eps` or `epsilon`. The run must have `weights=share`, an outer
learning rate of 1 and no server optimizer.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from statistics import median

from asgrad.serving.messages import Update
from asgrad.serving.round_table import describe_rate_factor
from asgrad.serving.server.membership import Member, Membership

_N_UPDATES = 5  # their median ignores the warm-up and a pause


@dataclass
class _Record:
    """The latest speeds of one worker, in samples per second or else in steps per second."""

    speeds: list[float] = field(default_factory=list)
    is_adaptive: bool = False


class RateAdvice:
    """Prints √c once the speeds are known, and keeps it in `rate_factor` of the statistics.

    It measures again only if more workers are present than before.

    Parameters
    ----------
    members : Membership
        The workers, and their statistics, which a resumed run has restored already.
    n_expected : int
        The number of workers that must have joined first.
    """

    def __init__(self, members: Membership, n_expected: int):
        self._members = members
        self._n_expected = n_expected
        self._records: dict[int, _Record] = {}

    def observe(self, member: Member, update: Update) -> None:
        """Learn from a valid update, which the worker's statistics already count."""
        record = self._records.setdefault(member.slot, _Record())
        record.is_adaptive = update.is_adaptive
        steps = update.steps + update.overlapped_steps
        seconds = update.seconds + update.overlapped_seconds
        if steps and seconds > 0:
            speed = self._members.statistics[member.slot].samples_per_second or steps / seconds
            record.speeds = [*record.speeds, speed][-_N_UPDATES:]

    def report_if_known(self) -> None:
        """After a server step, report the factor if it is known and new."""
        statistics = self._members.statistics
        present = self._members.by_slot
        n_advised = sum(worker.rate_factor > 0 for worker in statistics)
        n_joined = sum(worker.n_joined > 0 for worker in statistics)
        if len(present) <= max(n_advised, 1) or n_joined < self._n_expected:
            return
        records = [self._records.get(slot, _Record()) for slot in present]
        if not all(r.is_adaptive and len(r.speeds) == _N_UPDATES for r in records):
            return
        speeds = [median(record.speeds) for record in records]
        factor = math.sqrt(sum(speeds) / max(speeds))
        for slot, worker in enumerate(statistics):
            worker.rate_factor = factor if slot in present else 0.0
        for line in describe_rate_factor(statistics):
            self._members.log(line[0].lower() + line[1:])
