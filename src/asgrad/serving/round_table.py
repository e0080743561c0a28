"""Describing the rounds of a served run: their length and delay, and the advice that follows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

LONG_ROUND = 10
"""Steps per round above which a plain average of the workers' models gains little."""
_ENOUGH_ROUNDS = 100  # with outer momentum, a run of so many long rounds gains again
_MEASURED_ROUNDS = 5  # may pass before a run adapts


class RoundTotals(Protocol):
    """The fields of a worker's statistics that describe its rounds."""

    steps: int
    n_updates: int
    delay_steps: float | None
    momentum: float
    n_adapted: int
    rate_factor: float


def find_busiest(workers: Sequence[RoundTotals]) -> RoundTotals | None:
    """Return the worker that has reported the most steps, if any has."""
    return max((w for w in workers if w.n_updates), key=lambda w: w.steps, default=None)


def describe_rounds(workers: Sequence[RoundTotals]) -> list[str]:
    """Return a line on the mean round of the busiest worker, and a warning if it is too long."""
    if (worker := find_busiest(workers)) is None:
        return []
    steps = worker.steps / worker.n_updates
    line = f"Rounds: {steps:,.1f} steps per round"
    if worker.delay_steps is not None:
        line += f", with a delay of {worker.delay_steps:,.1f} steps"
    if worker.n_adapted:
        line += f". {worker.n_adapted:,} of {worker.n_updates:,} were adapted to fast steps"
        if worker.momentum:
            line += f", with outer momentum {worker.momentum:.2f}"
    is_alone = sum(other.n_updates > 0 for other in workers) == 1
    has_stopped_adapting = 0 < worker.n_adapted < worker.n_updates / 2
    has_momentum = worker.momentum > 0 and not has_stopped_adapting
    has_recovered = has_momentum and worker.n_updates >= _ENOUGH_ROUNDS
    if steps <= LONG_ROUND or is_alone or has_recovered:
        return [f"{line}."]
    warning = (
        f"Warning: with over {LONG_ROUND} steps per round, several workers gain little over one "
        f"unless the run has outer momentum and about {_ENOUGH_ROUNDS} rounds. Use larger batches "
        "or gradient accumulation, train fewer parameters, or use DDP on a fast link."
    )
    return [f"{line}.", warning]


def describe_rate_factor(workers: Sequence[RoundTotals]) -> list[str]:
    """Return a line on the learning rate of adaptive optimizers, if the run has measured one."""
    factors = [worker.rate_factor for worker in workers if worker.rate_factor]
    if not factors:
        return []
    factor = factors[0]
    if _has_long_rounds(workers):
        return [
            "Learning rate: in long rounds, keep a rate that is tuned for one worker. A cautious "
            f"rate, as in fine-tuning, may gain from a factor of up to {factor:.2f}."
        ]
    return [
        f"Learning rate: with adaptive optimizers such as Adam, these {len(factors)} workers need "
        f"about {factor:.2f} times the script's own rate to match DDP with that rate and "
        f"{factor**2:.3g} times the batch. The run does not apply this factor; apply it once."
    ]


def _has_long_rounds(workers: Sequence[RoundTotals]) -> bool:
    """Return True if the mean round is long, or most after the first few were adapted."""
    if (worker := find_busiest(workers)) is None:
        return False
    is_adapted = 2 * worker.n_adapted > max(worker.n_updates - _MEASURED_ROUNDS, 0)
    return is_adapted or worker.steps > LONG_ROUND * worker.n_updates
