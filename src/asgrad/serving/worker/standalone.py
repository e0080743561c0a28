"""A worker without a server, with which a script that calls `join` can be debugged."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING

from asgrad.errors import AsgradError, check_integer, short_repr
from asgrad.serving.messages import STANDALONE_VARIABLE, RunStatus, StepBudget
from asgrad.serving.worker.state import JoinOptions
from asgrad.serving.worker.worker import Worker

if TYPE_CHECKING:
    from torch.nn import Module
    from torch.optim import Optimizer
    from torch.optim.lr_scheduler import LRScheduler

_LOG = logging.getLogger("asgrad")


def is_standalone() -> bool:
    """Return True if the environment asks for training without a server."""
    return os.environ.get(STANDALONE_VARIABLE, "") not in ("", "0")


class StandaloneWorker(Worker):
    """Counts a loop's steps against its budget, and changes neither its model nor its seeds.

    Parameters
    ----------
    model, optimizer, options
        See `Worker`.
    n_processes : int
        The size of the worker's process group. Its ranks count alike, so they need not communicate.
    """

    def __init__(
        self, model: Module, optimizer: Sequence[Optimizer], options: JoinOptions, n_processes: int
    ):
        super().__init__(model, optimizer, replace(options, reseed=False))
        self._n_processes = n_processes
        self._limit = _read_limit()
        self._budget = 0
        self._n_steps = 0

    def follow(self, scheduler: LRScheduler | Callable[[int], object], n_steps: int) -> None:
        """Follow a schedule as `Worker.follow` does. Without a budget, its length becomes one."""
        self._check_joined("follow")
        if not self._budget:
            n_steps = check_integer("follow", "n_steps", n_steps, minimum=1)
            self._propose_budget(StepBudget(n_steps, self._n_steps))
        super().follow(scheduler, n_steps)

    def wait(self, *, early_stop: bool = False) -> None:
        """End the run, because there is no other worker."""
        self._check_joined("wait")
        self._state.run.done = True
        self._state.run.progress = 1.0
        self._update_progress()

    def _connect(self, cleanup: ExitStack) -> None:
        self._state.run.index = 0
        self._state.run.status = RunStatus(is_leader=True, is_alone=True)
        if total_steps := self._state.options.total_steps or self._limit:
            self._propose_budget(StepBudget(total_steps, 0))

    def _propose_budget(self, offer: StepBudget) -> None:
        self._budget = offer.total_steps
        if self._limit:
            self._budget = min(offer.total_steps, offer.steps_done + self._limit)
        self._n_steps = offer.steps_done
        run = self._state.run
        run.status = run.status._replace(has_budget=True, progress_per_step=1 / self._budget)
        self._update_run()

    def _advance(self, n_steps: int) -> None:
        if self._has_left or self._state.run.done:
            return
        if not self._has_stepped:
            self._has_stepped = True
            length = f"up to step {self._budget}" if self._budget else "until the loop ends itself"
            _LOG.warning(
                "join: training without a server or run folder, %s. %s=steps=N ends after N steps.",
                length,
                STANDALONE_VARIABLE,
            )
        self._n_steps += n_steps
        self._has_ended_iteration = False
        self._state.counts.reset()
        self._state.run.server_step += n_steps
        self._update_run()

    def _update_run(self) -> None:
        if self._budget:
            self._state.run.progress = min(self._n_steps / self._budget, 1.0)
            self._state.run.done |= self._n_steps >= self._budget
        self._update_progress()

    def _finish(self, is_leaving: bool) -> None:
        """Do nothing, because the loop's model is the final one."""


def _read_limit() -> int:
    """Return the number of steps that the environment allows, or 0 for any."""
    value = os.environ[STANDALONE_VARIABLE]
    match = re.fullmatch(r"1|steps=([1-9]\d*)", value)
    if match is None:
        raise AsgradError(
            f"join: {STANDALONE_VARIABLE} must be 0, 1 or steps=N with N >= 1, got "
            f"{short_repr(value)}."
        )
    return int(match[1] or 0)
