"""Systems side by side at one problem: how consistent they are, how fast, and how far they come."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from asgrad import elastic, memory
from asgrad._utils.registry import build, catalogue
from asgrad.elastic import rules
from asgrad.errors import (
    AsgradError,
    DivergedError,
    check_integer,
    check_positive,
    unknown_name_error,
)
from asgrad.problems import Problem
from asgrad.problems.base import check_problem
from asgrad.recipes import Recipe, parse_recipe
from asgrad.recipes.parser import kinds_by_name
from asgrad.theory import Consistency, consistency
from asgrad.training import train
from asgrad.training.stopping import StopReason
from asgrad.training.workers import Threads

_Live = tuple[Threads | memory.SharedMemory, Recipe]

SYSTEMS = {
    "sync": "all wait for all",
    "sync+faults:n=2": "two workers a step crash, or are late: their gradients enter the next",
    "sync+faults:n=2,substitute=true": "meanwhile each takes its own in place of theirs",
    "sync+drops:share=0.1,feedback=true": "a tenth of the messages is dropped, and sent again",
    "pure": "asynchronous: nobody waits",
    "ringmaster:max_delay=8": "gradients that are too old are thrown away",
    "pure+drops:share=0.1,feedback=true": "a tenth of the messages is late",
    "pure+drops:share=0.1": "it is lost",
    "pure+top-k:share=0.1,feedback=true": "a tenth of the coordinates is sent, the rest later",
    "pure+top-k:share=0.1": "the rest never",
    "pure+rand-k:share=0.1,feedback=true": "a tenth that chance chooses",
    "pure+sign:feedback=true": "signs, and one length",
    "pure+quantize:bits=6,feedback=true": "six bits a number, to the nearest level",
    "pure+qsgd:feedback=true": "a few levels, at random",
    "pure+natural:feedback=true": "powers of two, at random",
    "pure+power-sgd:feedback=true,reuse=false": "a column and a row of each matrix",
    "pure+private-momentum:0.5": "every worker has a momentum of its own",
    "pure+heavy-ball:0.5": "the server has one",
    "locked": "threads share the model, under a lock",
    "leashed": "they publish whole models",
    "assm": "they read while one writes",
    "atomic": "all write, by atomic additions",
    "passm": "each writes its own block",
    "passm:alternate=true": "PASSM+: by turns all, and its own block",
    "hogwild": "a write may undo another",
    "downpour": "each changes a copy of its own, and now and then brings what it has done",
    "lap": "groups of threads on copies, which are averaged while they go on",
    "lpp": "the same, and every other gradient changes only the thread's block",
    "fsgdla:blocking=true": "the same, but nobody begins a gradient while copies are averaged",
    "norm-bounded:beta=0.5": "rounds in which layers come late",
    "norm-bounded:beta=0": "nobody waits for a layer, with ten steps under way at most",
    "variance-bounded": "each takes its own gradient in place of a late layer's",
}
"""What each of the systems is that are measured unless others are named."""
_OF_SEVERAL = {one for one in SYSTEMS if one.startswith(("sync+faults", "lap", "lpp", "fsgdla"))}
"""Those that one worker alone cannot be."""


class SystemResult(NamedTuple):
    """What a system came to."""

    name: str
    consistency: Consistency
    """Infinite where the run diverged, and so is the loss."""
    loss: float
    """f of the last model."""
    speed: float
    """Updates of the model a second; NaN where the run was in virtual time."""
    n_unused: int = 0
    """Workers of which no gradient was used: a short run may be over before their turn comes."""


def systems(
    problem: Problem,
    stepsize: float,
    names: Iterable[str] | None = None,
    *,
    steps: int = 2000,
    seed: int = 0,
    progress: Callable[[float], None] | None = None,
) -> Iterator[SystemResult]:
    """Train by one system after the other, on the threads of this machine, and measure B of each.

    All are tried for a step before the first takes its time.

    Parameters
    ----------
    problem : Problem
    stepsize : float > 0
        γ of all.
    names : iterable of str, optional
        Recipes, such as "pure+top-k:share=0.1", schemes by which threads share the model, such as
        "leashed" or "atomic+clip", or rules for layers that come late, such as "variance-bounded".
        By default those in `SYSTEMS` that so many workers can be.
    steps : int >= 1
        Updates of the model.
    seed : int >= 0
    progress : callable, optional
        Called with the share of the work done since the last call.

    Raises
    ------
    AsgradError
        If an argument is refused.

    Examples
    --------
    >>> import asgrad as ag
    >>> from asgrad.experiments.consistency import systems
    >>> problem = ag.problems.Tridiagonal(8, n_workers=2, noise=0.01)
    >>> found = list(systems(problem, 0.1, ["sync", "sync+faults", "leashed"], steps=50))
    >>> found[0].found.measured, round(found[1].found.ratio, 3)
    (0.0, 1.0)
    """
    check_problem("systems", problem)
    check_positive("systems", "stepsize", stepsize)
    check_integer("systems", "steps", steps, minimum=1)
    if names is None:
        names = [one for one in SYSTEMS if problem.n_workers > 1 or one not in _OF_SEVERAL]
    asked = [(name, _asked(name)) for name in names]
    if not asked:
        raise AsgradError("systems: name at least one, such as 'sync'.")
    for name, how in asked:
        with suppress(DivergedError):
            _trained(problem, stepsize, name, how, 1, seed)

    def measured() -> Iterator[SystemResult]:
        for name, how in asked:
            yield _measured(problem, stepsize, name, how, steps, seed)
            if progress:
                progress(1 / len(asked))

    return measured()


def _asked(name: str) -> _Live | None:
    """Return on what a system runs, and its recipe; None of one whose layers come late."""
    head, plus, parts = name.partition("+")
    called, late = head.partition(":")[0], catalogue(rules)
    if called in late:
        return None
    schemes = {k: c for k, c in catalogue(memory).items() if issubclass(c, memory.Scheme)}
    if called in schemes:
        scheme = build("scheme", memory, head)
        shared = memory.SharedMemory(scheme=scheme, measure_every=1)
        return shared, parse_recipe("systems", f"pure{plus}{parts}")
    kinds = kinds_by_name()
    if called not in kinds:
        begun = [word for word, kind in kinds.items() if kind in ("method", "gossip", "recipe")]
        raise unknown_name_error("system", called, [*begun, *schemes, *late])
    return Threads(), parse_recipe("systems", name)


def _measured(
    problem: Problem, stepsize: float, name: str, how: _Live | None, steps: int, seed: int
) -> SystemResult:
    """Train by one system, and say what it came to."""
    try:
        return _trained(problem, stepsize, name, how, steps, seed)
    except DivergedError:
        nothing = Consistency(np.inf, np.inf, np.nan, np.inf, np.inf, "the run diverged")
        return SystemResult(name, nothing, np.inf, np.nan)


def _trained(
    problem: Problem, stepsize: float, name: str, how: _Live | None, steps: int, seed: int
) -> SystemResult:
    """Train by one system, which is not to diverge."""
    if how is None:
        layers = elastic.Layers(exchange=4.0)  # longer than the passes, so that some are late
        rounds = elastic.schedule(
            problem, stepsize, name, layers=layers, steps=steps, seed=seed, evaluations=1
        )
        return SystemResult(name, rounds.consistency, problem.loss(rounds.model), np.nan)
    workers, recipe = how
    try:
        run = train(
            problem, recipe, stepsize, workers=workers, steps=steps, seed=seed, evaluate_every=None
        )
        if run.status == StopReason.INTERRUPTED:
            raise KeyboardInterrupt
        found = consistency(run.trace, problem, stepsize)
    except AsgradError as error:
        raise type(error)(f"{name}: {error}") from error
    speed = run.trace.n_steps / max(float(run.trace.step_times[-1]), 1e-300)
    n_unheard = int((run.trace.summary.work_shares == 0).sum())
    return SystemResult(name, found, problem.loss(run.model), speed, n_unheard)
