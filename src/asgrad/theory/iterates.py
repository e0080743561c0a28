"""The models that a run went through, at some of its steps, and ∇f there."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from asgrad._utils.system import check_memory
from asgrad.engine.replay import Result, replay
from asgrad.engine.replay.replay import resolve_x0
from asgrad.engine.replay.result import Status
from asgrad.errors import AsgradError
from asgrad.problems import Problem
from asgrad.problems.fingerprint import hashed
from asgrad.trace import Trace


@dataclass(frozen=True, eq=False)
class Stages:
    """Stretches of a run, in each of which one model stands for all.

    Attributes
    ----------
    begins : numpy.ndarray
        int64, rising: the first step of each.
    steps : numpy.ndarray
        int64: the one whose model is looked at.
    """

    begins: np.ndarray
    steps: np.ndarray

    @classmethod
    def of(cls, n_steps: int, count: int) -> Stages:
        """Return at most `count` of them, of one step each where that is enough.

        Else the first are of one step, since ‖∇f‖ may fall by any factor there: in evenly spread
        ones x_0 would count a thousand times, and seem to break bounds that are met.
        """
        if n_steps <= count:
            every = np.arange(n_steps)
            return cls(every, every)
        even = np.linspace(0, n_steps, count // 2 + 1)
        early = np.geomspace(1, n_steps, count - count // 2 + 1)[1:]
        edges = np.union1d(even.round(), early.round()).astype(np.int64)
        return cls(edges[:-1], (edges[:-1] + edges[1:]) // 2)

    def summed(self, counts: np.ndarray) -> np.ndarray:
        """Return how much each stands for, where the steps of the run have these weights."""
        return np.asarray(np.add.reduceat(counts, self.begins))


@dataclass(frozen=True, eq=False)
class Visited:
    """Models of the first lane of a replay.

    Attributes
    ----------
    steps : numpy.ndarray
        int64, rising.
    models, slopes : numpy.ndarray
        x_s and ∇f(x_s), float64 of shape (dim, n_steps).
    result : Result
    """

    steps: np.ndarray
    models: np.ndarray
    slopes: np.ndarray
    result: Result

    def norms(self, steps: np.ndarray) -> np.ndarray:
        """Return ‖∇f(x_s)‖ at steps that were evaluated, of shape (len(steps), n_lanes)."""
        return self.result.gradient_norm[np.searchsorted(self.result.steps, steps)]


def check_start(owner: str, trace: Trace, problem: Problem) -> None:
    """Refuse a run that began elsewhere than its problem does: another one would be measured."""
    if trace.header.start and trace.header.start != hashed([resolve_x0(owner, problem, None)]):
        raise AsgradError(
            f"{owner}: the problem must begin where the run did, got a run to which train was "
            "given another x0; build the problem with that x0."
        )


def check_evaluates(problem: Problem) -> None:
    """Refuse a problem whose evaluations leave ∇f out; ask before what takes long."""
    if not problem.evaluates_gradient:
        raise AsgradError(
            f"theory: the problem must evaluate ∇f, {type(problem).__name__} leaves it out; build "
            "a PyTorch module's with gradient_norm=True."
        )


def visit(
    trace: Trace,
    problem: Problem,
    stepsize: float,
    steps: np.ndarray,
    seeds: Any = None,
    *,
    evaluated: Sequence[int] | np.ndarray = (),
    views: bool = False,
) -> Visited:
    """Replay a run, and keep its models at some rising steps; evaluate it at others as well.

    `views`: measure how far workers' views were from the model, too.

    Raises
    ------
    AsgradError
        If it diverges, the problem does not evaluate ∇f, or the models do not fit into memory.
    """
    check_evaluates(problem)
    check_memory(
        "theory",
        f"{steps.size} models of dimension {problem.dim}, and their gradients",
        4 * 8 * steps.size * problem.dim,
        "look at fewer: n_periods=..., or leave them out: along=False",
    )
    kept = np.zeros((2, steps.size, problem.dim))
    wanted = set(steps.tolist())

    def keep(step: int, lanes: np.ndarray, models: np.ndarray, gradients: np.ndarray) -> None:
        if lanes[0] == 0 and step in wanted:
            kept[:, np.searchsorted(steps, step)] = models[:, 0], gradients[:, 0]

    result = replay(
        trace,
        problem,
        stepsize,
        seeds=seeds,
        evaluations=sorted({0, *wanted, *np.asarray(evaluated, np.int64).tolist()}),
        probe=keep if wanted else None,
        views=views,
    )
    if Status.DIVERGED in result.status:
        raise AsgradError(f"theory: the run diverged with stepsize {stepsize:g}; take a smaller.")
    return Visited(steps, kept[0].T, kept[1].T, result)
