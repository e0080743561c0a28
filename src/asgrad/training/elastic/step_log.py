"""Per-step statistics collected by each process of a `Scheduler`. Requires the `torch` extra."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

from asgrad.training.elastic.layer_groups import Exchange
from asgrad.training.elastic.process_group import GlooGroup
from asgrad.training.elastic.rules import Rule
from asgrad.training.elastic.statistics import Rounds

_COLUMNS = ("waited", "late", "apart", "direction", "deviation", "rounding")
"""Values per step: seconds waited, late layers, and four squared norms (see `Rounds`)."""


class StepLog:
    """One process's waiting times, and the distances of its stale parameters from the model.

    Parameters
    ----------
    rule : Rule
        Scheduling rule of the run.
    measures : bool
        Whether `record_step` will be called. Quantities that are not measured are NaN.
    is_linear : bool
        Whether the optimizer's update is linear in the gradient.
    """

    def __init__(self, rule: Rule, measures: bool, is_linear: bool):
        self.rule, self.measures, self.is_linear = rule, measures, is_linear
        self._empty_row = dict.fromkeys(_COLUMNS, 0.0)
        if not measures:
            self._empty_row.update(apart=np.nan, direction=np.nan)
        if not (measures and rule.substitutes):
            self._empty_row.update(deviation=np.nan)
        self._rows = [self._empty_row.copy()]
        self._max_staleness = 0

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Add the time spent in the block to the waiting time of the current step."""
        start = time.perf_counter()
        try:
            yield
        finally:
            self._rows[-1]["waited"] += time.perf_counter() - start

    def record_use(self, n_missing: int) -> None:
        """Record that a layer group was used with `n_missing` updates outstanding."""
        self._rows[-1]["late"] += n_missing > 0
        self._max_staleness = max(self._max_staleness, n_missing)

    def end_step(self, n_layer_groups: int) -> None:
        """Finish the statistics of the current step, and start those of the next."""
        self._rows[-1]["late"] /= n_layer_groups
        self._rows.append(self._empty_row.copy())

    def record_step(self, exchange: Exchange, before: list[torch.Tensor]) -> None:
        """Record the size of an applied update, and the error of the forward pass that lacked it.

        `before` holds the layer group's parameters before the update.
        """
        group, row = exchange.layer_group, self._rows[exchange.step]
        row["direction"] += group.squared_distance(before, exchange.stepsizes)
        row["rounding"] += group.squared_rounding_error(exchange.stepsizes)
        if exchange.local is not None:
            mean = group.strip_counts(exchange.flat) / exchange.flat[-1]
            error = group.strip_counts(exchange.local) - mean
            row["deviation"] += float(torch.linalg.vector_norm(error, dtype=torch.float64)) ** 2
        # The next step is the first whose forward pass should have had this update.
        view = group.views.pop(exchange.step + 1, None)
        if view is not None:
            self._rows[exchange.step + 1]["apart"] += group.squared_distance(*view)

    def gather(self, processes: GlooGroup) -> Rounds:
        """Gather the logs of all processes and return them as `Rounds`."""
        rows = np.array([[row[name] for name in _COLUMNS] for row in self._rows[:-1]])
        all_rows = processes.all_gather(rows.reshape(-1, len(_COLUMNS)))
        waited, late, apart, direction, deviation, rounding = all_rows.transpose(2, 1, 0)
        return Rounds(
            rule=self.rule,
            waited=waited,
            late=late,
            apart=np.sqrt(apart),
            behind=int(processes.all_gather(np.array([self._max_staleness])).max()),
            gradient=float(np.sqrt(direction.max(initial=0.0))),
            deviation=float(np.sqrt(deviation.max(initial=0.0))),
            rounding=float(np.sqrt(rounding.max(initial=0.0))),
            is_linear=self.is_linear,
        )
