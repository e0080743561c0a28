"""What all replays of one trace on one problem have in common, made once."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from asgrad.engine.replay.plan import (
    Plan,
    count_gradients,
    model_times,
    empty_plan,
    plan_replay,
    with_views,
)
from asgrad.errors import (
    AsgradError,
    TraceError,
    check_choice,
    check_integer,
    check_type,
    safe_ndim,
    short_repr,
)
from asgrad.problems.base import Packed, Problem, check_problem
from asgrad.trace import Trace
from asgrad.trace.validation import check


@dataclass(frozen=True, eq=False)
class Prepared:
    """A trace and a problem, made ready for replays of it on several threads, as they were then.

    Attributes
    ----------
    trace : Trace
    problem : Problem
    dtype : str
    plan : Plan
    n_slots, n_entries : int
        Model versions that are kept, and entries of the table.
    packed : Packed
        The problem's data.
    times, gradients : numpy.ndarray
        Of the evaluated models, of shape (n_evaluations,), as in `Result`.
    """

    trace: Trace
    problem: Problem
    dtype: str
    plan: Plan
    n_slots: int
    n_entries: int
    packed: Packed
    times: np.ndarray
    gradients: np.ndarray

    @cached_property
    def _plans(self) -> dict[tuple[bool, bool, bool], tuple[Plan, int, int]]:
        """What `planned` has made."""
        return {(False, False, False): (self.plan, self.n_slots, self.n_entries)}

    def planned(self, remembers: bool, views: bool, again: bool) -> tuple[Plan, int, int]:
        """Return plan, versions and entries, made when they are first asked for.

        `remembers` says that an encoder does, `views` that workers' views are measured; `again`,
        once more when a table's gradients are used for the last time.
        """
        wanted = remembers, views, views and again and self.n_entries > 0
        if wanted not in self._plans and views:
            plan, n_slots, n_entries = self.planned(remembers, False, False)
            self._plans[wanted] = *with_views(plan, n_slots, self.trace, wanted[2]), n_entries
        elif wanted not in self._plans:
            self._plans[wanted] = plan_replay(self.trace, self.plan.evaluated, remembers=remembers)
        return self._plans[wanted]


def prepare(
    trace: Trace,
    problem: Problem,
    evaluations: int | Sequence[int] = 100,
    dtype: str | None = None,
) -> Prepared:
    """Plan the replays of a trace on a problem, with arguments as of `replay`."""
    check_type("replay", "trace", trace, Trace, "ag.Trace.load(path)")
    check_problem("replay", problem)
    if not trace.n_workers == problem.n_workers:
        raise TraceError(
            f"replay: the trace has {trace.n_workers} workers and the problem "
            f"{problem.n_workers}; they must agree."
        )
    if not trace.header.replayable:
        raise TraceError(
            f"replay: threads of this run read what was no model of any step "
            f"({trace.header.times}), so that no replay gives it back; train with "
            "ag.SharedMemory(scheme='leashed') or 'locked' for a run that can be replayed."
        )
    check(trace.tables, trace.n_workers, "replay: trace")  # or kernels may look where nothing is
    kind = resolve_dtype(problem, dtype)
    steps = _evaluated_steps(trace.n_steps, evaluations if problem.is_evaluated else 0)
    if trace.header.own_models:  # what nodes do follows from their method, see `node_task.py`
        plan, n_slots, n_entries = empty_plan(steps), 0, 0
    else:
        plan, n_slots, n_entries = plan_replay(trace, steps)
    return Prepared(
        trace=trace,
        problem=problem,
        dtype=kind,
        plan=plan,
        n_slots=n_slots,
        n_entries=n_entries,
        packed=problem.packed(np.dtype(kind)),
        times=model_times(trace, steps),
        gradients=count_gradients(trace, steps),
    )


def resolve_dtype(problem: Problem, dtype: Any) -> str:
    """Return the name of the dtype to compute in; by default the problem's own."""
    given = problem.dtype if dtype is None else dtype
    try:
        name = np.dtype(given).name
    except (TypeError, ValueError):  # torch's types are none of NumPy's
        name = str(given).removeprefix("torch.")
    if name in ("float16", "bfloat16"):
        raise AsgradError(
            f"dtype must be float32 or float64, in which models are kept, got {name}; a "
            "TorchProblem computes in bfloat16 with autocast='bfloat16'."
        )
    return check_choice("dtype", name, ("float64", "float32"))


def as_list(values: Any) -> list[Any]:
    """Return one value, or several, as a list."""
    if isinstance(values, str) or safe_ndim(values) == 0:
        return [values]
    return list(values.tolist() if isinstance(values, np.ndarray) else values)


def _evaluated_steps(n_steps: int, evaluations: int | Sequence[int]) -> np.ndarray:
    """Return the steps whose models are evaluated, int64, rising.

    For a number above 0 these are 0, n_steps and evenly spread steps between.
    """
    if safe_ndim(evaluations) == 1 and not isinstance(evaluations, str):
        steps = [
            check_integer("replay", "an evaluated step", step, minimum=0, maximum=n_steps)
            for step in as_list(evaluations)
        ]
        if sorted({0, *steps}) != steps:
            raise AsgradError(
                f"replay: the steps to evaluate must begin with 0 and rise, got {short_repr(steps)}."
            )
        return np.array(steps, np.int64)
    count = check_integer("replay", "evaluations", evaluations, minimum=0)
    if count == 0:
        return np.zeros(0, np.int64)
    return np.unique(np.linspace(0, n_steps, min(count, n_steps) + 1).round().astype(np.int64))
