"""simulate: play a method in virtual time and record who computed what at which model."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Literal, NamedTuple, overload

import numpy as np

from asgrad._compat.parameters import accepts_deprecated_keywords
from asgrad._utils.progress import Progress, progress_context
from asgrad._utils.system import check_memory
from asgrad.engine.simulation import event_loop as events
from asgrad.engine.simulation.cost import BYTES_PER_WORKER, Cost, RunLimits, ProgressPoint, check_cost, extrapolate_cost
from asgrad.engine.simulation.event_queue import new_tree
from asgrad.engine.simulation.gossip import simulate_gossip
from asgrad.engine.simulation.header import make_header
from asgrad.engine.simulation.stall_detection import StallDetector, warn_of_empty_steps
from asgrad.engine.simulation.state_storage import MAX_RESERVED_JOBS, StateStorage, describe_invalid_decision
from asgrad.errors import (
    AsgradError,
    check_flag,
    check_integer,
    check_positive,
)
from asgrad.gossip import Gossip
from asgrad.kernels import entry_point
from asgrad.methods.base import opening_of
from asgrad.recipes import AnyRecipe, Recipe, parse_recipe
from asgrad.times import AnyTimes, parse_times
from asgrad.times.base import endless, refused_seconds
from asgrad.trace import Summary, Trace

_EVENTS_A_CALL = 500_000  # some tenths of a second, so that Ctrl-C is answered
_PILOT = 50_000  # events from which the cost of a run is guessed
_SLOWER = 25  # how many times fewer events where the loop runs as plain Python


@overload
def simulate(
    recipe: AnyRecipe,
    times: AnyTimes | str,
    *,
    n_workers: int,
    steps: int | None = ...,
    jobs: int | None = ...,
    until_time: float | None = ...,
    seed: int = ...,
    record: Literal[True] = ...,
    progress: Progress = ...,
    force: bool = ...,
) -> Trace: ...


@overload
def simulate(
    recipe: AnyRecipe,
    times: AnyTimes | str,
    *,
    n_workers: int,
    steps: int | None = ...,
    jobs: int | None = ...,
    until_time: float | None = ...,
    seed: int = ...,
    record: Literal[False],
    progress: Progress = ...,
    force: bool = ...,
) -> Summary: ...


@accepts_deprecated_keywords
def simulate(
    recipe: AnyRecipe,
    times: AnyTimes | str,
    *,
    n_workers: int,
    steps: int | None = None,
    jobs: int | None = None,
    until_time: float | None = None,
    seed: int = 0,
    record: bool = True,
    progress: Progress = None,
    force: bool = False,
) -> Trace | Summary:
    """Play a recipe's method on workers that take `times`, in virtual time, without gradients.

    The run ends with the arrival that reaches the first limit; at least one must be given. A method
    that takes several steps at one arrival may so pass `steps`.

    Arrivals at one moment are taken in the order in which their jobs started, over links in that in
    which they were sent; the worker that arrived goes on with its queue first, then the jobs that
    are assigned start, in the order of assignment. Without a server (`ag.gossip`) there is no
    queue: a worker goes on when its neighbours let it.

    Parameters
    ----------
    recipe : Recipe, method, tuple of them and parts, or str
        Its parts are for the replay: the trace says which they are.
    times : Times, tuple of them and conditions, or str
        Both are objects, or texts as on the command line: "ringmaster:max_delay=8+koloskova",
        "normal:scale=sqrt+outages:uptime=100".
    n_workers : int >= 1
    steps : int >= 0, optional
        Stop after this many server steps.
    jobs : int >= 0, optional
        Stop after this many arrivals.
    until_time : float >= 0, optional
        Stop at this moment, in seconds; what happens at the moment itself still happens.
    seed : int >= 0
        Fixes the worker times and the method's random choices.
    record : bool
        False: keep no trace, return its `Summary` alone; memory then does not grow with the run.
    progress : callable or bool, optional
        Called with the share of the run that was played since the last call; True shows a bar, on a
        terminal or in a notebook.
    force : bool
        Play a run that seems to need more memory than there is, or more than ten minutes. Both are
        guessed from its first jobs, and otherwise such a run is refused.

    Returns
    -------
    Trace or Summary

    Raises
    ------
    AsgradError
        If no limit is given, a parameter does not fit the workers, a job's time is negative or NaN,
        the run would never end, or it is too large.

    Examples
    --------
    >>> import asgrad as ag
    >>> trace = ag.simulate(ag.methods.Pure(), ag.times.Fixed(), n_workers=4, steps=8)
    >>> trace.delays.tolist()
    [0, 1, 2, 3, 3, 3, 3, 3]
    """
    asked = _asked(recipe, times, n_workers, steps, jobs, until_time, record)
    check_flag("simulate", "force", force)
    with progress_context("simulate", "simulating", progress) as tell:
        if isinstance(asked.recipe.method, Gossip):
            trace = asked.play_gossip(seed, tell, force)
            return trace if record else trace.summary
        run = asked.run(seed, record)
        run.play(tell, force)
    warn_of_empty_steps(run.method, run.books.count("steps"), run.books.count("arrived"))
    return run.trace() if record else run.summary()


def expected_cost(
    recipe: AnyRecipe,
    times: AnyTimes | str,
    *,
    n_workers: int,
    steps: int | None = None,
    jobs: int | None = None,
    until_time: float | None = None,
    seed: int = 0,
    record: bool = True,
) -> Cost:
    """Return what `simulate` with these arguments would take, guessed from its first jobs.

    It plays some ten thousand jobs, which takes some hundredths of a second.

    Returns
    -------
    Cost
        jobs, n_bytes and seconds. Of a method or worker times whose pace changes it can be wrong.
    """
    asked = _asked(recipe, times, n_workers, steps, jobs, until_time, record)
    if isinstance(asked.recipe.method, Gossip):
        return asked.cost_of_gossip(seed)
    run = asked.run(seed, record)
    points = run.begin()
    if len(points) == 2:
        return run.expected(*points)
    return run.expected(ProgressPoint(0, 0, 0, 0.0, 0, run.started), run.point())


class _Asked(NamedTuple):
    """What a run is asked to be, checked."""

    recipe: Recipe
    times: AnyTimes
    n_workers: int
    limits: RunLimits

    def run(self, seed: int, record: bool) -> _Run:
        """Return a run with a server that has not begun."""
        run = _Run(self.recipe, self.times, self.n_workers, seed, record, self.limits)
        most = min(self.limits.steps, self.limits.jobs)
        if record and most < events.UNLIMITED:
            run.books.reserve(min(most, MAX_RESERVED_JOBS))
        return run

    def play_gossip(
        self, seed: int, tell: Callable[[float], None] | None = None, force: bool = False
    ) -> Trace:
        """Return the trace of a run without a server."""
        recipe, times, n_workers, limits = self
        return simulate_gossip(recipe, times, n_workers, seed, limits, tell, force)

    def cost_of_gossip(self, seed: int) -> Cost:
        """Return what a run without a server would take, guessed from its first jobs."""
        n_jobs = min(self.limits.jobs, 20 * self.n_workers)
        few = self._replace(limits=self.limits._replace(jobs=n_jobs))
        few.play_gossip(seed)  # which may compile
        start = time.thread_time()
        found = few.play_gossip(seed).summary
        took, ended = time.thread_time() - start, found.n_computed
        last = ProgressPoint(ended, ended, found.n_steps, found.end_time, ended, took)
        return extrapolate_cost(ProgressPoint(0, 0, 0, 0.0, 0, 0.0), last, self.limits, self.n_workers, True, False)


def _asked(
    recipe: AnyRecipe,
    times: AnyTimes | str,
    n_workers: int,
    steps: int | None,
    jobs: int | None,
    until_time: float | None,
    record: bool,
) -> _Asked:
    """Check what a run is asked to be."""
    chosen = parse_recipe("simulate", recipe)
    pace = parse_times("simulate", times)
    n_workers = check_integer("simulate", "n_workers", n_workers, minimum=1)
    check_memory("simulate", f"{n_workers} workers", BYTES_PER_WORKER * n_workers)
    if steps is None and jobs is None and until_time is None:
        raise AsgradError("simulate: give a limit: steps, jobs or until_time.")
    end = math.inf
    if until_time is not None:
        end = check_positive("simulate", "until_time", until_time, zero=True)
    check_flag("simulate", "record", record)
    limits = RunLimits(_limit("steps", steps), _limit("jobs", jobs), end)
    return _Asked(chosen, pace, n_workers, limits)


class _Run:
    """One simulated run."""

    def __init__(
        self,
        recipe: Recipe,
        times: AnyTimes,
        n_workers: int,
        seed: int,
        record: bool,
        limits: RunLimits,
    ):
        self.recipe, self.method, self.times = recipe, recipe.method, times
        self.n_workers, self.seed, self.limits = n_workers, seed, limits
        self.opening = opening_of(self.method, n_workers, seed)
        self.patience = StallDetector(
            "simulate",
            n_workers,
            self.opening.rule,
            steps=limits.steps < events.UNLIMITED,
            jobs=limits.jobs < events.UNLIMITED,
            time=limits.time < math.inf,
        )
        if recipe.encoder:
            recipe.encoder.among(n_workers)  # what does not fit is refused before it is simulated
        watch = times.sized(recipe.code_bytes).begin(n_workers, seed)
        self.names = list(watch.names)
        self.books = StateStorage(
            self.opening,
            n_workers,
            record,
            works=recipe.work.gradients(n_workers) if recipe.work else None,
            any_worker=self.method.any_worker,
            links=watch.links,
            server=watch.server,
            forgets=watch.changes.own.size > 0,
        )
        self.books.state.counts["pending"] = 1
        self.clock = np.zeros(3)
        lines = events.QueueLayout.of(watch)
        self.pace = events.TimingModel(
            watch.scales, watch.shape, watch.key, watch.slowing, watch.changes, lines
        )
        self.tree = new_tree(lines.alarms + self.opening.alarms.size)
        if self.opening.alarms.size or watch.changes.own.size:  # else it need not be compiled
            entry_point(events.schedule_initial_events)(
                self.books.state, self.tree, watch.changes, watch.key, lines
            )
        self.loop = events.EventLoop.of(self.opening.rule, watch.seconds, lines)
        self.stopped_by = ""
        self.started = 0.0

    def play(self, tell: Callable[[float], None] | None, force: bool) -> None:
        """Run the event loop to a limit; `stopped_by` then says which one it was."""
        points = self.begin()
        self.books.force = force
        is_guessed, told = force, 0.0
        while not self.stopped_by:
            point = self.point()
            if not is_guessed and point.ended > points[0].ended:
                cost = self.expected(points[0], point)
                check_cost(cost, point)
                is_guessed = math.isfinite(cost.jobs)
            if tell:
                share = max(self.limits.share(point.steps, point.arrived, point.now), told)
                tell(share - told)
                told = share
            self.go_on(_EVENTS_A_CALL // (1 if self.loop.is_compiled else _SLOWER))
            if not is_guessed and points[0].steps == 0 < self.books.count("steps"):
                points = [self.point()]  # nothing was known; the first may have taken longest
        if tell:
            tell(1.0 - told)

    def begin(self) -> list[ProgressPoint]:
        """Play the first jobs; return two points from which the cost is guessed, if it gets there.

        What a beginning costs once, and where no worker has delivered, is left out of the guess.
        """
        self.started = time.thread_time()
        half = max(_PILOT // (1 if self.loop.is_compiled else _SLOWER), 2 * self.n_workers) // 2 + 1
        points = []
        for _ in range(2):
            self.go_on(half)
            if self.stopped_by:
                break
            points.append(self.point())
        return points

    def point(self) -> ProgressPoint:
        """Return how far the run has come."""
        count = self.books.count
        arrived, rows = count("arrived"), count("rows") + count("kept")
        ended = arrived + count("cancelled") + count("lost")
        now = float(self.clock[events.NOW])
        return ProgressPoint(arrived, ended, count("steps"), now, rows, time.thread_time())

    def expected(self, first: ProgressPoint, last: ProgressPoint) -> Cost:
        """Return what the run takes if it goes on as from `first` to `last`; it may have ended."""
        limits = RunLimits(0, 0, 0) if self.stopped_by else self.limits
        table = self.opening.n_entries > 0
        return extrapolate_cost(first, last, limits, self.n_workers, self.books.record, table)

    def go_on(self, n_events: int) -> None:
        """Run the event loop for some events, or to a limit."""
        ends = events.LoopLimits(*self.limits, self.books.count("happened") + n_events)
        status = events.GROW
        while status == events.GROW:
            status = self.loop.run(
                self.loop.calls,
                self.books.state,
                self.tree,
                self.opening.state,
                self.pace,
                self.clock,
                self.books.record,
                ends,
            )
            if status == events.GROW:
                self.books.grow()
        if status == events.PAUSE:
            happened, steps, arrived = map(self.books.count, ("happened", "steps", "arrived"))
            self.patience.check(happened, steps, arrived, float(self.clock[events.NOW]))
        else:
            self.refuse(status)
            names = {events.STEPS: "steps", events.JOBS: "jobs", events.TIME: "time"}
            self.stopped_by = names[status]

    def refuse(self, status: int) -> None:
        """Raise if the loop ended for a reason that is an error."""
        count, out = self.books.count, self.books.state.out
        if status == events.STALLED:
            if (self.books.state.workers["running"] >= 0).any():
                raise endless(self.times, float(self.clock[events.NOW]))
            if count("n_away"):
                raise AsgradError(
                    f"{self.times.label}: at least one worker that has a job must stay or come "
                    f"back, but all were away for good after {self.clock[events.NOW]:g} s; set a "
                    "limit before that."
                )
            raise AsgradError(
                f"{type(self.method).__name__}: every worker is idle after {count('steps')} "
                "steps and none was assigned a job; a method must assign a job before the last "
                "one in flight is used up."
            )
        if status == events.OVERFLOW:
            raise AsgradError(
                f"{type(self.method).__name__}: at most {out.shape[0] - 1} decisions fit one "
                f"arrival, got {out[0, 0]:.0f}."
            )
        if status == events.INVALID:
            raise AsgradError(describe_invalid_decision(type(self.method).__name__, self.books.state))
        if status == events.BAD_TIME:
            seconds = float(self.clock[events.DURATION])
            raise refused_seconds(self.times, seconds, count("worker"), count("draw"))

    def trace(self) -> Trace:
        """Return what was recorded."""
        end_time, why = self.clock[events.NOW], self.stopped_by
        header = make_header(
            self.recipe, self.times.label, self.n_workers, self.seed, end_time, why,
            names=self.names,
        )  # fmt: skip
        return Trace.of(self.books.tables(), header, self.recipe)

    def summary(self) -> Summary:
        """Return the running sums as a summary."""
        books = self.books
        books.close()
        count, workers = books.count, books.state.workers
        n, n_steps, end = self.n_workers, count("steps"), float(self.clock[events.NOW])
        used = books.is_in_use()
        waiting = books.state.slots[used]
        left = waiting["applied"] == 0
        waiting = waiting[left]
        works = ~np.isnan(waiting["start_time"]) & (waiting["arrived"] == 0)
        if books.has_links:
            works &= np.isnan(books.state.transit["delivered"][used][left])
        running = waiting[works]
        # A slot of gradients that have arrived stands for several, see `gradients.hold_job`.
        has_arrived = waiting["arrived"] != 0
        n_jobs = np.where(has_arrived, waiting["row"], 1)
        ages = n_jobs * n_steps - np.where(has_arrived, waiting["draw"], waiting["read_step"])
        applied = workers["applied"]
        terms = applied + np.bincount(waiting["worker"], weights=n_jobs, minlength=n)
        sums = workers["delay"] + np.bincount(waiting["worker"], weights=ages, minlength=n)
        longest = n_steps - waiting["read_step"].min(initial=n_steps)
        busy = workers["busy"] + np.bincount(
            running["worker"],
            weights=np.maximum(0.0, end - running["start_time"]),
            minlength=n,
        )
        n_applied = int(applied.sum())
        return Summary(
            n_steps=n_steps,
            n_jobs=count("assigned"),
            n_applied=n_applied,
            n_dropped=count("dropped"),
            n_cancelled=count("cancelled"),
            n_lost=count("lost"),
            n_in_flight=int(n_jobs.sum()),
            n_computed=count("arrived"),
            end_time=end,
            tau_max=int(max(count("max_delay"), longest)),
            tau_avg=float(sums.sum() / max(count("assigned"), 1)),
            tau_c=count("max_flying"),
            worker_delays=sums / np.where(terms, terms, np.nan),
            work_shares=applied / max(n_applied, 1),
            idle_times=end - busy,
        )


def _limit(name: str, value: int | None) -> int:
    """Return a limit on a count; none means as good as none."""
    return events.UNLIMITED if value is None else check_integer("simulate", name, value, minimum=0)
