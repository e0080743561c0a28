"""A live run without a server: threads work, and are looked at from outside now and then."""

from __future__ import annotations

import warnings
from abc import ABC, abstractmethod
from typing import Any, ClassVar

import numpy as np

from asgrad._utils.system import available_memory
from asgrad.errors import AsgradError, AsgradWarning
from asgrad.trace import Trace
from asgrad.training.checkpoint import CheckpointWriter
from asgrad.training.evaluation import Evaluator
from asgrad.training.event_log import DECISION_DTYPE, LogChunk
from asgrad.training.server.loop import Facts, ctrl_c_ends
from asgrad.training.snapshot import Snapshot
from asgrad.training.stopping import StopCriteria, StopReason

_LOOK = 0.05  # seconds
_BYTES_A_JOB = 200  # of log and trace, while one is made from the other


class Watched(ABC):
    """A run of threads that do without a server.

    Parameters
    ----------
    team : Team
        Of `asgrad.memory` or `asgrad.training.decentralized`.
    bounds : Bounds
    stepsize : float
    """

    events: ClassVar[np.dtype]
    """What its journal holds."""
    bound: dict[str, float]
    """What recipe and method have taken from the run."""

    def __init__(self, team: Any, bounds: StopCriteria, stepsize: float):
        self.team, self.bounds, self.stepsize = team, bounds, stepsize
        self.interrupted = False
        self.failures: list[str] = []
        """What went wrong with gradients that were lost, in words."""
        self._began = 0.0

    @abstractmethod
    def listen(self, **callbacks: Any) -> None:
        """Take the callbacks of `train`, by name, or refuse them."""

    @abstractmethod
    def trace(self, end_time: float, status: StopReason) -> Trace:
        """Return the trace of the run, once it is over."""

    def restore(self, state: dict[str, np.ndarray], parts: list[LogChunk], facts: Facts) -> None:
        """Go on from a checkpoint."""
        self.team.restore(state, [part.arrays()[0] for part in parts], facts.elapsed)
        self._began = facts.elapsed
        self.failures += facts.failures

    def play(self, evaluator: Evaluator, keeper: CheckpointWriter | None) -> tuple[StopReason, float]:
        """Run until the first limit that is reached; return why and when it ended.

        Raises
        ------
        BaseException
            What a gradient or an evaluation raised; the run is saved all the same.
        """
        team, has_started = self.team, False
        try:
            with ctrl_c_ends(self):
                self._evaluate(evaluator, self._began)
                self._save(evaluator, keeper, self._began)
                status = self._reached(evaluator, self._began)  # resumed past its limits
                if status is None:
                    has_started = True
                    team.start()
                    status = self._watch(evaluator, keeper)
        finally:
            team.stop()
            end_time = team.clock() if has_started else self._began
            self._evaluate(evaluator, end_time)
            evaluator.close()
            self._save(evaluator, keeper, end_time)
            if keeper:
                keeper.close()
        for error in (team.error, evaluator.error):
            if error is not None:
                raise error
        return (StopReason.DIVERGED if evaluator.has_diverged() else status), end_time

    def _watch(self, evaluator: Evaluator, keeper: CheckpointWriter | None) -> StopReason:
        """Have the model evaluated and saved when that is due, until the run is over; say why it
        is."""
        team, due = self.team, self._began + self.bounds.evaluate_every
        while True:
            now = team.clock()
            if (status := self._reached(evaluator, now)) is not None:
                return status
            if now >= due and not evaluator.busy:
                self._evaluate(evaluator, now)
                due = now + self.bounds.evaluate_every
            if keeper and keeper.due(team.n_steps) and team.pause():
                try:
                    self._save(evaluator, keeper, team.clock())
                finally:
                    team.unpause()
            team.ended.wait(max(0.0, min(_LOOK, self.bounds.until_time - now)))

    def _save(self, evaluator: Evaluator, keeper: CheckpointWriter | None, now: float) -> None:
        """Have a checkpoint written, while no thread works."""
        if keeper is None:
            return
        team = self.team
        facts = Facts(now, team.n_arrived, team.n_refused, list(self.failures))
        journal = [LogChunk.of(log, np.empty(0, DECISION_DTYPE)) for log in team.logs]
        seen = evaluator.checkpoint_state()
        keeper.save(team.n_steps, Snapshot(team.state(), {}, []), journal, vars(facts) | seen)

    def _evaluate(self, evaluator: Evaluator, now: float) -> None:
        """Have the model evaluated as it is now."""
        step, x = self.team.look()
        evaluator.submit(step, now, Snapshot({"models": [x]}, {}, [step]))

    def _reached(self, evaluator: Evaluator, now: float) -> StopReason | None:
        """Return the first limit that is reached, if any."""
        team, bounds = self.team, self.bounds
        if team.n_refused > bounds.max_nonfinite or evaluator.has_diverged():
            return StopReason.DIVERGED
        if team.n_steps >= bounds.steps:
            return StopReason.STEPS
        if team.n_arrived >= bounds.jobs or team.ended.is_set():
            return StopReason.JOBS  # or by no limit if a gradient has raised, which is raised again
        if evaluator.reached(bounds.target):
            return StopReason.TARGET
        if evaluator.stopped:
            return StopReason.CALLBACK
        if self.interrupted or evaluator.error is not None or self._is_full():
            return StopReason.INTERRUPTED
        return StopReason.TIME if now >= bounds.until_time else None

    def _is_full(self) -> bool:
        """Say, with a warning, whether the trace will soon be too large for the memory left."""
        n_jobs = self.team.n_logged
        if n_jobs * _BYTES_A_JOB < available_memory():
            return False
        text = f"train: the run ends after {n_jobs} jobs, whose trace fills the memory."
        warnings.warn(text, AsgradWarning, stacklevel=2)
        return True


def refuse_server(who: str, other_way: str, **said: Any) -> None:
    """Refuse what `train` is asked for and only a server can do."""
    for name, value in said.items():
        if value:
            raise AsgradError(
                f"train: {name} needs a server, which {who} do without; leave {name} out, or "
                f"{other_way}."
            )
