"""What one process of a training notes down, step by step; needs the extra `torch`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

from asgrad.elastic.layer_groups import Exchange
from asgrad.elastic.process_group import Processes
from asgrad.elastic.rules import Rule
from asgrad.elastic.statistics import Rounds

_COLUMNS = ("waited", "late", "apart", "direction", "deviation", "rounding")
"""Seconds, layers, and squares of lengths in stepsizes, of every step."""


class Log:
    """How long this process waited, and how far its views were from the model.

    Parameters
    ----------
    rule : Rule
    measures : bool
        Whether it will be told of steps; what it is not told of is NaN in the record.
    is_linear : bool
        Whether the optimizer's steps are in proportion to their gradients.
    """

    def __init__(self, rule: Rule, measures: bool, is_linear: bool):
        self.rule, self.is_linear = rule, is_linear
        self._empty = dict.fromkeys(_COLUMNS, 0.0)
        if not measures:
            self._empty.update(apart=np.nan, direction=np.nan)
        if not (measures and rule.substitutes):
            self._empty.update(deviation=np.nan)
        self._rows = [self._empty.copy()]
        self._behind = 0

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time within as waited."""
        begun = time.perf_counter()
        try:
            yield
        finally:
            self._rows[-1]["waited"] += time.perf_counter() - begun

    def used(self, n_missing: int) -> None:
        """Note down that a part was used without so many steps."""
        self._rows[-1]["late"] += n_missing > 0
        self._behind = max(self._behind, n_missing)

    def next_pass(self, n_parts: int) -> None:
        """Begin with the next step."""
        self._rows[-1]["late"] /= n_parts
        self._rows.append(self._empty.copy())

    def stepped(self, exchange: Exchange, before: list[torch.Tensor]) -> None:
        """Note down what a part's step has changed, and how far its view was from the model."""
        part, row = exchange.part, self._rows[exchange.step]
        row["direction"] += part.square_from(before, exchange.stepsizes)
        row["rounding"] += part.square_of_rounding(exchange.stepsizes)
        if exchange.own is not None:
            apart = part.numbers(exchange.own) - part.numbers(exchange.flat) / exchange.flat[-1]
            row["deviation"] += float(torch.linalg.vector_norm(apart, dtype=torch.float64)) ** 2
        view = part.views.pop(exchange.step + 1, None)  # what the next pass has used
        if view is not None:
            self._rows[exchange.step + 1]["apart"] += part.square_from(*view)

    def record(self, processes: Processes) -> Rounds:
        """Return the record of all processes."""
        rows = np.array([[row[name] for name in _COLUMNS] for row in self._rows[:-1]])
        found = processes.gathered(rows.reshape(-1, len(_COLUMNS)))
        waited, late, apart, direction, deviation, rounding = found.transpose(2, 1, 0)
        return Rounds(
            rule=self.rule,
            waited=waited,
            late=late,
            apart=np.sqrt(apart),
            behind=int(processes.gathered(np.array([self._behind])).max()),
            gradient=float(np.sqrt(direction.max(initial=0.0))),
            deviation=float(np.sqrt(deviation.max(initial=0.0))),
            rounding=float(np.sqrt(rounding.max(initial=0.0))),
            is_linear=self.is_linear,
        )
