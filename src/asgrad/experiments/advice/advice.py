"""advise: which method suits given workers, with its parameters, its stepsize, and why."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from asgrad._runs.advice_result import AdviceResult
from asgrad._runs.keys import BASELINE, paces
from asgrad._runs.selection import MEASURES
from asgrad._utils.progress import Progress, progress_context
from asgrad.engine.replay.prepared import resolve_dtype
from asgrad.engine.replay.replay import resolve_threads
from asgrad.engine.simulation import simulate
from asgrad.errors import AsgradError, as_number, check_integer, check_positive
from asgrad.experiments.advice.candidates import candidates, decentralized_candidates
from asgrad.experiments.advice.explanation import explain, explain_decentralized
from asgrad.experiments.advice.prediction import StepComplexity, time_of_step
from asgrad.experiments.advice.ranking import Choice
from asgrad.experiments.advice.surrogate import DEFAULT_TARGET_RATIO, make_surrogate
from asgrad.experiments.advice.tuning import TunedRecipe, Tuner, sort_by_time
from asgrad.experiments.comparison.validation import initial_metrics
from asgrad.gossip import ADPSGD
from asgrad.problems import Problem
from asgrad.problems.base import check_problem
from asgrad.recipes import parse_recipe
from asgrad.stepsizes.base import usable_smoothness
from asgrad.times import AnyTimes, known_workers, parse_times
from asgrad.times.outages import outages_until

_FIRST_JOBS = 10  # a worker, on average, in the first runs
_SINGLE = "minibatch:batch=1"  # single gradients, each at the model that the last one led to
_LONGER = 2.0  # times as many of them as the fastest method took
_SOME_ROUNDS = 10
_FEWEST = 20.0  # steps that are tried at first
_NOISE_RATIO = 10.0  # where nothing is said of it


@dataclass(frozen=True, eq=False, repr=False)
class Advice(AdviceResult):
    """What `advise` recommends; print it for a table.

    Attributes
    ----------
    best : Choice
        What is recommended: the fastest, or plain `sync` where that is as good.
    ranking : tuple of Choice
        All that was tried, the fastest first.
    limit : float
        The least seconds to expect of any method: as if no gradient were stale, and nobody waited,
        or what the fastest took, if that is less. NaN where fresh gradients took too long to tell.
    gain : float
        How many times faster than the best `m-sync` asynchrony can be, at most, by theory, where
        workers hold the same data; NaN likewise, and without a server.
    paces : numpy.ndarray
        Seconds a gradient of each worker, all in all, until the fastest method is there.
    reasons : tuple of str
        Why, in sentences.
    assumptions : tuple of str
        What it rests on, in sentences.
    target : float
        What was to be reached.
    measure : str
        What the target is a value of: "gradient_norm", "loss".
    """

    def __str__(self) -> str:
        """The table that the command line shows."""
        from asgrad import report

        return report.advice_text(self)

    def __repr__(self) -> str:
        """What is recommended, in one line."""
        best = self.best
        return (
            f"<Advice: {best.recipe}, stepsize {best.stepsize:.3g}, about {best.time:.3g} s to "
            f"{self.judged.symbol} {self.target:.3g}; print it>"
        )

    def _repr_html_(self) -> str:
        """The table, for notebooks."""
        from asgrad import report

        return report.advice_html(self)


def advise(
    times: str | AnyTimes | tuple[Any, ...],
    problem: Problem | None = None,
    target: float | None = None,
    *,
    n_workers: int | None = None,
    noise_ratio: float = _NOISE_RATIO,
    same_data: bool = True,
    graph: Any = None,
    margin: float = 0.1,
    until_time: float | None = None,
    stepsizes: Sequence[float] | None = None,
    threads: int | None = None,
    progress: Progress = None,
) -> Advice:
    """Say which method reaches a target soonest on these workers, and whether it is worth it.

    Every method that may suit them is simulated and replayed at many stepsizes, the fastest once
    more with other seeds. Where synchronous SGD is as fast, it is recommended.

    Parameters
    ----------
    times : worker times, str or path
        As `simulate` takes them, with conditions; or the folder of a recorded run, or a table.
    problem : Problem, optional
        By default a quadratic with condition number 100 stands in, as noisy as `noise_ratio` says.
    target : float, optional
        Of the problem's own measure: ‖∇f‖, or the loss of a network. By default a tenth of the
        start's ‖∇f‖.
    n_workers : int >= 1, optional
        By default the problem's, or those that the times are of.
    noise_ratio : float >= 0
        σ²/ε where there is no problem: how many gradients a step must average so that their noise
        is as small as the target, ε = target².
    same_data : bool
        Whether all workers hold the same data, where there is no problem.
    graph : str, Graph, networkx.Graph or matrix, optional
        Who talks to whom, where there is no server: "ring". What is recommended then needs none,
        and the reasons say whether a server would be faster, and how far theory's bound is.
    margin : float >= 0
        `sync` is recommended if it takes no longer than the fastest by this share; without a graph.
    until_time : float > 0, optional
        The time that the workers have, in seconds; by default as many as half a minute
        of computing comes to.
    stepsizes : sequence of float, optional
        As `compare` takes them; needed where L of the problem is not known.
    threads : int >= 1, optional
    progress : callable or bool, optional
        As `compare` takes it.

    Returns
    -------
    Advice

    Raises
    ------
    AsgradError
        If an argument is refused, or nobody reaches the target; it says what can be reached.

    Examples
    --------
    >>> import asgrad as ag
    >>> ag.advise("fixed", n_workers=4).best.recipe
    'sync'
    """
    workers = parse_times("advise", times)
    margin = check_positive("advise", "margin", margin, zero=True)
    noise_ratio = check_positive("advise", "noise_ratio", noise_ratio, zero=True)
    if n_workers is not None:
        check_integer("advise", "n_workers", n_workers, minimum=1)
    if until_time is not None:
        until_time = check_positive("advise", "until_time", until_time)
    threads = resolve_threads("advise", threads)
    grid = None if stepsizes is None else np.ravel(stepsizes).tolist()
    if grid == []:
        raise AsgradError("advise: give at least one stepsize, or leave stepsizes out.")
    assumptions = []
    if problem is None:
        if target is not None:
            raise AsgradError(
                "advise: a target is one of a problem; give the problem too, or leave it out."
            )
        problem, assumed = make_surrogate(
            _checked_workers(workers, n_workers), noise_ratio, same_data
        )
        assumptions.append(assumed)
    elif noise_ratio != _NOISE_RATIO or same_data is not True:
        raise AsgradError(
            "advise: noise_ratio and same_data (--noise-ratio, --different-data) say what is "
            "assumed where there is no problem; leave them out, or the problem."
        )
    _check(problem, n_workers, grid)
    target = _checked_target(problem, target)
    n_workers = problem.n_workers
    recipes = candidates(n_workers) if graph is None else decentralized_candidates(graph, n_workers)
    speeds = _speeds(workers, problem, "pure" if graph is None else ADPSGD(graph).label)
    horizon = _FIRST_JOBS * n_workers / float(np.sum(1.0 / speeds))
    with progress_context("advise", "advising", progress) as tell:
        race = Tuner(problem, target, grid, until_time, threads, tell)
        standings = race.run(workers, recipes, horizon)
        taken = standings[0].time
        leaves = _leaves(workers, problem, taken)
        overall = speeds * np.maximum(taken / leaves, 1.0)
        demand, standings = _demand(race, standings, overall, workers)
    if demand is None:
        race.budget.cuts.append("limit and theory are missing: fresh gradients took too long")
    if race.budget.cuts:
        assumptions.append(
            f"To answer in half a minute: {'; '.join(race.budget.cuts)}. "
            "With --until-time (until_time) runs go on."
        )
    differ = _data_differ(problem, target)
    ranking = tuple(
        Choice.of(each, demand, differ, _if_any_goes(workers, problem, each.recipe))
        for each in standings
    )
    base = next(choice for choice in ranking if choice.recipe == BASELINE)
    if graph is None:
        best = base if base.time <= (1 + margin) * ranking[0].time else ranking[0]
        called = standings[0].trace.header.called
        reasons = explain(best, ranking, speeds, leaves, margin, differ, called)
    else:
        best = next(choice for choice in ranking if choice is not base)
        trace = next(each.trace for each in standings if each.recipe == best.recipe)
        reasons = explain_decentralized(best, base, trace, demand, differ)
    return Advice(
        best=best,
        ranking=ranking,
        limit=min(demand.least_time(speeds, leaves), ranking[0].time) if demand else math.nan,
        gain=demand.gain(overall) if demand and graph is None else math.nan,
        paces=overall,
        reasons=reasons,
        assumptions=tuple(assumptions),
        target=target,
        measure=problem.measure,
    )


def _speeds(times: AnyTimes, problem: Problem, nobody_waits: str) -> np.ndarray:
    """Return the seconds a gradient of every worker, by a method; refuse one that never answers."""
    speeds = paces(_sized(times, problem, nobody_waits), problem.n_workers, nobody_waits)
    if np.isinf(speeds).any():
        raise AsgradError(
            f"advise: every worker must answer now and then, worker {int(np.argmax(speeds))} "
            "hardly or never does; leave it out."
        )
    return speeds


def _sized(times: AnyTimes, problem: Problem, recipe: str) -> AnyTimes:
    """Return the times where messages have the bytes that they have with a problem and a recipe."""
    itemsize = np.dtype(resolve_dtype(problem, None)).itemsize
    return times.sized(parse_recipe("advise", recipe).code_bytes, problem.dim, itemsize)


def _if_any_goes(times: AnyTimes, problem: Problem, recipe: str) -> AnyTimes | None:
    """Return the times as they are with a recipe, None if all workers stay."""
    sized = _sized(times, problem, recipe)
    return sized if sized.begin(problem.n_workers, 0).changes.own.size else None


def _leaves(times: AnyTimes, problem: Problem, end: float) -> np.ndarray:
    """Return when each worker goes for good; infinity if it has not by `end`."""
    clock = _sized(times, problem, BASELINE).begin(problem.n_workers, 0)
    found = np.full(problem.n_workers, np.inf)
    who, begin, back = outages_until(clock.changes, clock.key, end)
    found[who[np.isinf(back)].astype(np.int64)] = begin[np.isinf(back)]
    return found


def _end_of(step: float, times: AnyTimes, problem: Problem) -> float:
    """Return when synchronous SGD has taken so many steps; infinity if it never has."""
    if math.isinf(step):
        return math.inf
    sized = _sized(times, problem, BASELINE)
    return time_of_step(BASELINE, sized, problem.n_workers, round(step))


def _demand(
    race: Tuner, standings: list[TunedRecipe], speeds: np.ndarray, times: AnyTimes
) -> tuple[StepComplexity | None, list[TunedRecipe]]:
    """Measure how many rounds and gradients the target asks for; None where that takes too long.

    From the steps of single gradients, one after the other, and of synchronous SGD. These do not
    depend on the workers' times, so that they also say when a baseline gets there that was too slow
    for the race.
    """
    delivered = max(standings[0].time * float(np.sum(1.0 / speeds)), _FEWEST)
    single = race.steps(_SINGLE, delivered, _LONGER * delivered)
    if math.isinf(single.time):
        return None, standings
    n_steps = _LONGER * single.time
    batched = race.steps(BASELINE, max(n_steps / speeds.size, _FEWEST), n_steps)
    if math.isinf(batched.time):
        return None, standings
    base = next(each for each in standings if each.recipe == BASELINE)
    if math.isinf(base.time):
        late = race.steps_of_late(batched)
        steps = late.time, late.least, late.most
        median, least, most = (_end_of(count, times, race.problem) for count in steps)
        trace = base.trace
        if trace.n_steps < _SOME_ROUNDS and math.isfinite(median):  # too few to say who is idle
            sized, n = _sized(times, race.problem, BASELINE), speeds.size
            trace = simulate(
                BASELINE, sized, n_workers=n, steps=min(_SOME_ROUNDS, round(late.time))
            )
        late = dataclasses.replace(late, time=median, least=least, most=most, trace=trace)
        standings = sort_by_time([late if each is base else each for each in standings])
    return StepComplexity.of(single.time, batched.time, speeds.size), standings


def _checked_workers(times: AnyTimes, said: int | None) -> int:
    """Return the number of workers."""
    count = known_workers(times) if said is None else said
    if count is None:
        raise AsgradError("advise: say how many workers there are: n_workers=10.")
    return count


def _check(problem: Any, n_workers: int | None, stepsizes: Any) -> None:
    """Refuse a problem that is none, is one of other workers, or gives no grid of stepsizes."""
    check_problem("advise", problem)
    if n_workers not in (None, problem.n_workers):
        raise AsgradError(
            f"advise: n_workers must be the problem's, {problem.n_workers}, got {n_workers}."
        )
    if stepsizes is None:
        remedy = "stepsizes=[...], on the command line --stepsizes 0.01,0.1"
        usable_smoothness("advise", problem.smoothness, remedy)


def _checked_target(problem: Problem, target: float | None) -> float:
    """Return the target; refuse one that is met already, or that f never meets."""
    measure = MEASURES[problem.measure]
    start = initial_metrics(problem)[measure.name]
    if target is None:
        if measure.name != "gradient_norm":
            raise AsgradError(f"advise: say which {measure.words} is wanted: target=..., --target.")
        if start == 0:
            raise AsgradError("advise: ∇f is 0 where the problem starts; give it another x0.")
        return DEFAULT_TARGET_RATIO * start
    check = check_positive if measure.name == "gradient_norm" else as_number  # a loss may be < 0
    target = check("advise", "target", target)
    if not target < start:
        raise AsgradError(
            f"advise: target must be below the {measure.words} of the start, {start:.4g}, got "
            f"{target:.4g}: it is met already, without any worker."
        )
    return target


def _data_differ(problem: Problem, target: float) -> bool:
    """Say whether a worker's own gradient is off by more than the target, where runs start."""
    x0 = np.asarray(problem.x0, np.float64)
    try:
        whole = problem.full_gradient(x0)
        own = [problem.local_gradient(x0, worker) for worker in range(problem.n_workers)]
    except AsgradError:  # a problem of the user's that does not say
        return False
    most = (
        target
        if problem.measure == "gradient_norm"
        else DEFAULT_TARGET_RATIO * float(np.linalg.norm(whole))
    )
    return any(float(np.linalg.norm(each - whole)) > most for each in own)
