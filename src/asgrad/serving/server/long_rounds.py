"""Rounds of many local steps: their measurement, and how the default recipe adapts to them.

If steps are fast beside an exchange, as on a GPU, the workers' models drift apart during a round,
and their plain average is no better than one worker's model. The default recipe then changes in
three ways. With p_i the speed of worker i relative to the fastest:

- A round lasts 15 c + 4 d, for the worker's cost c and the delay d of an exchange. In a short run
  it lasts a 25th of the run, but at least 8 c, and 4 times any worker's cost. All workers get the
  same deadline, and the last one leaves time for the updates to arrive before the run's time limit.
- Worker i scales its update by p_i. The weights then sum to 1, so that directions in which every
  worker converges within a round do not overshoot. The model moves at v = Σ p_i² / Σ p_i times
  the speed of the fastest worker.
- A worker that loads the change X of the server's model continues from μ X beyond it. Its next
  update contains that offset, which makes this Nesterov momentum. μ = 1 − v / sqrt(Σ p_i), but at
  most 0.5, so the model's speed grows with the root of the total batch size.

Without the common deadline, each worker ends its rounds by its own clock, and the workers split
into groups that take turns, with more delay and two models to load per round. Momentum does lasting
harm in that state, so it starts only after three common deadlines.

Workers apply the factor and the momentum before they encode their updates. The server therefore
needs no further copy of the model, and the stored updates replay exactly.

A worker normally trains long enough between updates that encoding and loading take at most a tenth
of its time. The adaptation starts if several workers are present and the fastest would then take
more than ten steps per round. The common deadline applies even if exchanges take more than a tenth
of the time. The summary and status.json record the momentum and the number of adapted rounds.

The adaptation was chosen for four workers. When it first applies to more than eight, the server
names the option `many_workers`, unless the workers' data are known to differ. That option replaces
the adaptation with rounds of a fixed length and the momentum of `schedule_momentum`.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from asgrad.serving.messages import MAX_COST, MAX_COST_TO_KEEP_UP, RunStatus, Update
from asgrad.serving.round_table import LONG_ROUND, describe_rounds
from asgrad.serving.server.membership import Member, Membership
from asgrad.serving.server.settings import ServeSettings

_FEW_WORKERS = 8
_MAX_MOMENTUM = 0.5  # of the adaptation
_MAX_MEMORY = 10  # rounds
_RISE, _FALL = 3, 6  # rounds in which the memory grows or shrinks by one
_WINDOW = 3  # updates; the smallest of their times counts, so that a pause changes nothing
_COST_MULTIPLE = 15
_DELAY_MULTIPLE = 4
_MIN_COST_MULTIPLE = 8
_HIGHEST_COST_MULTIPLE = 4
_WANTED_ROUNDS = 25
_ROUNDS_WITHOUT_MOMENTUM = 3
_STAGGER = 1 / 12  # of a round; the method waits a quarter of a round for its latest jobs


class _Timing(NamedTuple):
    """How a worker spent the time between two updates."""

    steps: int
    step_seconds: float
    cost: float
    """Seconds in which it did not train."""
    delay: float
    """Seconds that it trained before the answer to its previous update arrived."""

    def get_speed(self, round_seconds: float) -> float:
        """Return the steps per second in rounds of this length, including their exchanges."""
        return (1 - min(self.cost / round_seconds, MAX_COST_TO_KEEP_UP)) / self.step_seconds


@dataclass
class _History:
    """The latest updates of one connected worker."""

    finish_time: float
    timings: deque[_Timing] = field(default_factory=lambda: deque(maxlen=_WINDOW))

    @property
    def best(self) -> _Timing:
        """The smallest recent value of each field."""
        return _Timing(*map(min, zip(*self.timings, strict=True)))

    @property
    def shows_long_rounds(self) -> bool:
        """Whether the worker's rounds are long, or its own limit on the cost will make them so."""
        best = self.best
        is_costly = (1 / MAX_COST - 1) * best.cost > LONG_ROUND * best.step_seconds
        n_timings = len(self.timings)
        return (is_costly and n_timings > 1) or (best.steps > LONG_ROUND and n_timings == _WINDOW)


class LongRounds:
    """Measures the steps per round and the delay, and chooses the settings for long rounds.

    It keeps the measurements and the choices in the workers' statistics.

    Parameters
    ----------
    members : Membership
        The workers, and their statistics.
    settings : ServeSettings
        The run's time limit, and whether it may adapt. Otherwise its rounds are only measured.
    momentum : float
        The momentum of the recipe's own server optimizer.
    """

    def __init__(self, members: Membership, settings: ServeSettings, momentum: float):
        self._members = members
        self._settings = settings
        self._recipe_momentum = momentum
        self._until_time = settings.until_time or math.inf
        self._histories: dict[str, _History] = {}
        self._speeds: dict[int, float] = {}
        """p_i by worker index. It is empty unless the run is adapted."""
        self._momentum = 0.0
        self._seconds = 0.0
        """The length of a round, or 0 unless the run is adapted."""
        self._deadline = -math.inf
        self._n_deadlines = 0
        self._last_deadline = math.inf
        """The time limit, less the estimated time from a deadline to the server's step."""
        self._has_stepped = False
        """Whether the server has taken a step since it last gave a worker the deadline."""
        self._run_seconds = 0.0
        """The expected length of the run or, if it has no budget, its length so far."""
        self._has_reported = False
        self._has_named_recipe = False

    def observe(self, member: Member, update: Update) -> None:
        """Learn from a valid update, which the worker's statistics already count."""
        steps = update.steps + update.overlapped_steps
        seconds = update.seconds + update.overlapped_seconds
        statistics = self._members.statistics[member.slot]
        delay_steps = steps * update.overlapped_seconds / seconds if seconds > 0 else 0.0
        mean = statistics.delay_steps or 0.0
        statistics.delay_steps = mean + (delay_steps - mean) / statistics.n_updates
        statistics.n_adapted += member.slot in self._speeds
        if momentum := self._recipe_momentum or self._momentum:
            statistics.momentum = momentum
        history = self._histories.setdefault(member.connection_id, _History(math.nan))
        period = update.finish_time - history.finish_time
        history.finish_time = update.finish_time
        if period > 0 and seconds > 0 and steps:
            cost = max(period - seconds, 0.0)
            history.timings.append(_Timing(steps, seconds / steps, cost, update.overlapped_seconds))
        is_long = statistics.steps > LONG_ROUND * statistics.n_updates
        if is_long and statistics.n_updates > _WINDOW and not self._has_reported:
            self._has_reported = True
            lines = describe_rounds(self._members.statistics)
            # `many_workers` asks for long rounds, so they deserve no warning at its start.
            for line in lines[:1] if self._settings.many_workers else lines:
                self._members.log(line[0].lower() + line[1:])

    def choose(self, is_corrected: bool) -> None:
        """After a server step, choose the settings of the next round.

        The gradient correction ends the adaptation, because it needs short rounds.
        """
        present = self._members.by_slot
        self._histories = {
            m.connection_id: self._histories[m.connection_id]
            for m in present.values()
            if m.connection_id in self._histories
        }
        if not self._settings.adapts:
            return
        histories = {slot: self._histories.get(m.connection_id) for slot, m in present.items()}
        measured = {slot: h for slot, h in histories.items() if h and h.timings}
        timings = {slot: history.best for slot, history in measured.items()}
        was_adapted = bool(self._speeds)
        self._has_stepped = True
        self._speeds = {}
        self._momentum = 0.0
        self._seconds = 0.0
        if len(timings) < 2 or is_corrected:
            return
        slot = min(timings, key=lambda slot: timings[slot].step_seconds)
        fastest = timings[slot]
        best = _COST_MULTIPLE * fastest.cost + _DELAY_MULTIPLE * fastest.delay
        if was_adapted:  # the measured steps now follow from this choice
            is_long = best > LONG_ROUND * fastest.step_seconds
        else:
            is_long = measured[slot].shows_long_rounds
        if not is_long:
            return
        highest_cost = max(timing.cost for timing in timings.values())
        shortest = max(_MIN_COST_MULTIPLE * fastest.cost, _HIGHEST_COST_MULTIPLE * highest_cost)
        self._seconds = min(best, max(self._run_seconds / _WANTED_ROUNDS, shortest))
        self._last_deadline = self._until_time - fastest.cost - fastest.delay
        speeds = {i: timing.get_speed(self._seconds) for i, timing in timings.items()}
        self._speeds = {i: speed / max(speeds.values()) for i, speed in speeds.items()}
        self._n_deadlines = self._n_deadlines if was_adapted else 0
        if self._n_deadlines >= _ROUNDS_WITHOUT_MOMENTUM:
            self._momentum = compute_momentum(list(self._speeds.values()))
        if len(speeds) > _FEW_WORKERS and not (self._members.data_differ or self._has_named_recipe):
            self._name_recipe()

    def _name_recipe(self) -> None:
        """Print the option for many workers, unless the run did so before it was resumed."""
        self._has_named_recipe = True
        if sum(worker.n_adapted > 0 for worker in self._members.statistics) <= _FEW_WORKERS:
            self._members.log(
                f"with over {_FEW_WORKERS} workers and long rounds, a new run may train faster "
                "with --many-workers and a budget. In that run, keep the learning rate that suits "
                "one worker, and decay it with worker.follow. This was simulated only with AdamW "
                "at 10 Gbit/s"
            )

    def stretch(self, now: float, seconds: float) -> float:
        """Return the duration of a job to which the method has given `seconds` at `now`."""
        if not self._seconds or seconds <= 0:
            return seconds
        length = self._seconds
        if now > self._deadline - (length / 4 if self._has_stepped else 0.0):
            self._deadline = self._find_deadline(max(self._deadline, now - length / 2))
            self._n_deadlines += 1
        elif self._has_stepped and self._deadline + _STAGGER * length < self._last_deadline:
            # The method waits only for the jobs of its latest step. If these end last, the next
            # step has the updates of all workers again.
            self._deadline += _STAGGER * length
        self._has_stepped = False
        return max(seconds, self._deadline - now)

    def _find_deadline(self, start: float) -> float:
        """Return the end of a round from `start`, so that whole rounds fill the time left."""
        left = self._last_deadline - start
        if not self._seconds / 2 < left < math.inf:
            return start + self._seconds
        return start + left / round(left / self._seconds)

    def adapt(self, member: Member, status: RunStatus, step: int) -> RunStatus:
        """Return the status of a worker's job at `step`, with its factor and momentum."""
        if self._settings.many_workers:
            momentum = schedule_momentum(len(self._members.by_slot), step, status.progress)
            statistics = self._members.statistics[member.slot]
            statistics.momentum = max(statistics.momentum, momentum)
            return status._replace(momentum=momentum)
        self._run_seconds = status.time / (status.progress or 1.0)
        if self._seconds:  # a worker that passes the common deadline misses the server's step
            status = status._replace(max_stretch=0.0)
        if member.slot not in self._speeds:
            return status
        share = status.share * self._speeds[member.slot]
        return status._replace(share=share, momentum=self._momentum)


def schedule_momentum(n_workers: int, step: int, progress: float) -> float:
    """Return μ for `many_workers`, after `step` rounds and the fraction `progress` of the budget.

    Momentum remembers 1 / (1 − μ) rounds. That memory must be short beside the rounds that remain:
    once the workers' learning rate has fallen, they can no longer correct a model that coasts. The
    constants were chosen on the language model of the benchmark `many-workers`, with seed 100.
    """
    remaining = step * (1 - progress) / progress if progress else math.inf
    return 1 - 1 / min(n_workers, _MAX_MEMORY, 1 + step / _RISE, 1 + remaining / _FALL)


def compute_momentum(speeds: list[float]) -> float:
    """Return μ for workers with these speeds, relative to the fastest."""
    capacity = sum(speeds)
    speed = sum(p**2 for p in speeds) / capacity
    return min(1 - speed / math.sqrt(capacity), _MAX_MOMENTUM)
