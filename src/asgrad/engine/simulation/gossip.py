"""Runs without a server in virtual time, and what becomes of them: a trace like any other.

The mean of the models moves by the workers' gradients, and by nothing else, since gossip keeps
means. So jobs, contributions and steps say of it what they say of a server's model; the mixings say
what is different.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from asgrad._utils.system import check_memory
from asgrad.engine.simulation.cost import RunLimits
from asgrad.engine.simulation.event_loop import UNLIMITED
from asgrad.engine.simulation.gossip_loop import BAD_DURATION, PairwiseState, GossipTiming, simulate_pairs, simulate_rounds, bind_loop
from asgrad.engine.simulation.gossip_trace import (
    GossipRecord,
    make_absences,
    record_pairs,
    record_rounds,
    round_step_times,
    make_gossip_tables,
    with_interrupted,
)
from asgrad.engine.simulation.header import make_header
from asgrad.errors import AsgradError
from asgrad.gossip import Gossip
from asgrad.gossip.base import network_of
from asgrad.graphs import Network
from asgrad.kernels.timestamps import latest_tied
from asgrad.recipes import Recipe
from asgrad.times import AnyTimes, Clock
from asgrad.times.base import endless, refused_seconds
from asgrad.times.outages import outages_until
from asgrad.trace import Trace

_AT_ONCE = 1 << 10  # jobs at first; each time twice as many
_BYTES_A_JOB = 250  # with what is worked with


def simulate_gossip(
    recipe: Recipe,
    times: AnyTimes,
    n_workers: int,
    seed: int,
    limits: RunLimits,
    tell: Callable[[float], None] | None = None,
    force: bool = False,
) -> Trace:
    """Return the trace of a method without a server, as `simulate` says."""
    method = recipe.method
    assert isinstance(method, Gossip)
    method.check_encoder(recipe.encoder if method.own_models else None)
    network = network_of(method, n_workers)
    clock = times.sized(recipe.code_bytes).begin(n_workers, seed)  # a server's link is not used
    bound = method.bound(network)
    pace = GossipTiming.of(clock, network, method, method.turns(bound))
    run = _Pairs if method.in_pairs else _Rounds
    progress = _Progress(limits, tell, force)
    played = run(method, bound, network, pace, clock, times, seed, progress).play(limits)
    progress.end()
    latest = end = played.end_time
    header = make_header(
        recipe, times.label, n_workers, seed, end, played.stopped_by,
        bound=bound if method.own_models else {}, own_models=method.own_models,
        names=list(clock.names),
    )  # fmt: skip
    if not pace.skips_offline:  # what is under way at the end may be begun anew after a later outage
        latest = played.work.started.max(where=np.isfinite(played.work.started), initial=end)
    away = outages_until(clock.changes, clock.key, latest)
    if away.size and not pace.skips_offline:
        played = played._replace(work=with_interrupted(played.work, away))
    absences = make_absences(away[:, away[1] <= end], end)
    tables = make_gossip_tables(played, n_workers, method.turns(bound), absences)
    return Trace.of(tables, header, recipe)


class _Progress:
    """How far a run has come: told to whom it concerns, and a guess of what it will take."""

    def __init__(self, limits: RunLimits, tell: Callable[[float], None] | None, force: bool):
        self._limits, self._tell, self._insist = limits, tell, force
        self._told = 0.0

    def note(self, n_steps: float, n_jobs: int, now: float) -> None:
        """Take down how far a run is; refuse one that memory will not hold."""
        share = self._limits.share(n_steps, n_jobs, now)
        if share > 0:
            self.expect(n_jobs / share)
        self._reach(share)

    def expect(self, n_jobs: float) -> None:
        """Refuse so many jobs if memory will not hold them."""
        if not self._insist:
            check_memory(
                "simulate",
                f"about {n_jobs:.2g} jobs",
                _BYTES_A_JOB * n_jobs,
                "lower steps, jobs or until_time, or insist: force=True, on the command line "
                "--insist",
            )

    def end(self) -> None:
        """Take down that a run is over."""
        self._reach(1.0)

    def _reach(self, share: float) -> None:
        """Tell by how much more of the run is done."""
        if self._tell and share > self._told:
            self._tell(share - self._told)
        self._told = max(share, self._told)


class _Run:
    """What both kinds of runs have."""

    def __init__(
        self,
        method: Gossip,
        bound: dict[str, float],
        network: Network,
        pace: GossipTiming,
        clock: Clock,
        times: AnyTimes,
        seed: int,
        progress: _Progress,
    ):
        self.method, self.bound, self.network, self.pace = method, bound, network, pace
        self.clock, self.times, self.seed, self.progress = clock, times, seed, progress

    def refuse(self, count: int) -> None:
        """Raise if a loop met a job whose time is none."""
        if count == BAD_DURATION:
            node, draw, took = self.pace.invalid_job.tolist()
            raise refused_seconds(self.times, took, int(node), int(draw))

    def check_pace(self, limits: RunLimits, seconds: float) -> None:
        """Refuse a run that only time can end, if many jobs have taken none."""
        if seconds == 0 and min(limits.steps, limits.jobs) >= UNLIMITED:
            raise AsgradError(
                f"{type(self.times).__name__}: jobs must take time where until_time alone ends the "
                "run, got 0 s for all; set steps."
            )


class _Rounds(_Run):
    """Nodes that wait for their neighbours' messages."""

    def play(self, limits: RunLimits) -> GossipRecord:
        """Play rounds until all that happens before the end is known."""
        n, turns = self.network.n_nodes, self.method.turns(self.bound)
        loop = bind_loop(simulate_rounds, self.clock.seconds)
        now = np.zeros(n)
        parts: list[np.ndarray] = []  # started, ended, done, and lost, of shape (…, n_rounds, n)
        n_rounds, size = 0, max(turns, min(_AT_ONCE // n, limits.steps * turns + 1))
        self.progress.expect(n * size)
        while True:
            part = np.empty((4 if self.pace.skips_offline else 3, size, n))
            period = self.method.period(self.bound)
            late = self.method.tells_late
            count = loop(self.pace, n_rounds, period, late, now, *part[:3], part[-1])
            self.refuse(count)
            parts.append(part)
            n_rounds += size
            known = np.concatenate(parts, axis=1)
            found = self._end(known, limits, float(now.min()))
            if found:
                return self._played(known, limits, *found)
            self.check_pace(limits, float(now.max()))
            self.progress.note(n_rounds / turns, n * n_rounds, float(now.min()))
            parts, size = [known], n_rounds

    def _end(self, known: np.ndarray, limits: RunLimits, horizon: float) -> tuple[float, str] | None:
        """Return when the run ends, and by which limit, if that is known by now.

        All that happens before the `horizon` is.
        """
        step_times = round_step_times(known[2], self.method.turns(self.bound))
        ends = [(limits.time, "time")]
        if limits.steps <= step_times.size:
            ends.append((step_times[limits.steps - 1] if limits.steps else 0.0, "steps"))
        if limits.jobs <= known[2].size:
            arrivals = np.where(np.isfinite(known[1]), known[2], np.inf).ravel()
            arrivals.partition(max(limits.jobs - 1, 0))
            ends.append((arrivals[limits.jobs - 1] if limits.jobs else 0.0, "jobs"))
        end, why = min(ends, key=lambda found: found[0])
        if end < np.inf and (horizon > end or (why != "time" and horizon >= end)):
            return float(end), why
        if np.isinf(end) and np.isinf(horizon):
            finite = known[1][np.isfinite(known[1])]
            raise endless(self.times, float(finite.max(initial=0.0)))
        return None

    def _played(self, known: np.ndarray, limits: RunLimits, end: float, why: str) -> GossipRecord:
        """Return the run up to its end; several steps may fall on that moment."""
        turns = self.method.turns(self.bound)
        n_jobs = np.cumsum(np.isfinite(known[1]).sum(axis=1))[turns - 1 :: turns]
        n_steps = int(np.searchsorted(n_jobs, limits.jobs)) + (limits.jobs > 0)  # the last whole
        step_times = round_step_times(known[2], turns)[: min(limits.steps, n_steps)]
        step_times = step_times[step_times <= latest_tied(np.array([end]))]
        known[2][np.isneginf(known[2])] = np.inf  # who had no part in a round could not go on
        return record_rounds(self.method, self.bound, self.network, known, step_times, end, why)


class _Pairs(_Run):
    """Nodes that meet one neighbour when they are ready; every meeting is a step."""

    def play(self, limits: RunLimits) -> GossipRecord:
        """Play meetings up to a limit."""
        n = self.network.n_nodes
        most = min(limits.steps, limits.jobs)
        loop = bind_loop(simulate_pairs, self.clock.seconds)
        meetings = PairwiseState.of(n, self.seed, self.clock.changes)
        whole: list[tuple[np.ndarray, ...]] = []
        left, size = most, _AT_ONCE
        while True:
            size = min(size, left)
            part = (*np.zeros((2, size), np.int64), *np.zeros((3, size)))
            until = float(latest_tied(np.array([limits.time]))[0]) if limits.time < np.inf else np.inf
            count = loop(self.pace, meetings, until, *part)
            self.refuse(count)
            whole.append(tuple(column[:count] for column in part))
            left -= count
            if count < size or left == 0:
                break
            self.check_pace(limits, float(part[4][-1]))
            self.progress.note(most - left, most - left, float(part[4][-1]))
            size *= 2
        columns = [np.concatenate(column) for column in zip(*whole, strict=True)]
        why = "time" if left else "steps" if limits.steps <= limits.jobs else "jobs"
        if why == "time" and limits.time == np.inf:
            raise endless(self.times, float(columns[4].max(initial=0.0)))
        end = limits.time if why == "time" else float(columns[4].max(initial=0.0))
        away = outages_until(self.clock.changes, self.clock.key, end)
        under_way, never = (meetings.started, meetings.ended), np.full(n, np.inf)
        return record_pairs(columns, under_way, end, why, make_absences(away, end), never)
