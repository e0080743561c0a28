"""Sending a problem and its data to Ray workers, through the object store."""

from __future__ import annotations

from typing import Any

from asgrad.errors import AsgradError, describe_error
from asgrad.problems.base import Problem

_MAX_DEPTH = 9  # of nested attributes, which may form a cycle


def put_problems(ray: Any, problem: Problem) -> list[Any]:
    """Put each worker's part of `problem` in the object store and return the references.

    A part that serves all workers is stored once. `ray` is the Ray module.

    Raises
    ------
    AsgradError
        If the problem cannot be pickled.
    """
    shared, refs = None, []
    try:
        for worker in range(problem.n_workers):
            part = problem.for_worker(worker)
            is_shared = part is problem or part.serves_all
            if is_shared:
                shared = shared or ray.put(part)
            refs.append(shared if is_shared else ray.put(part))
    except Exception as error:  # from pickle or __getstate__
        raise AsgradError(
            "Ray: the problem cannot be sent to workers in other processes: "
            f"{describe_error(error.__cause__ or error)}{_find_unpicklable(ray, problem)}. Make "
            "it picklable, or use ag.Threads."
        ) from error
    return refs


def _find_unpicklable(ray: Any, problem: Problem) -> str:
    """Return a message suffix with the path of the attribute that cannot be pickled, if any."""
    names, part = list[str](), problem
    while len(names) < _MAX_DEPTH:
        for name, inner in getattr(part, "__dict__", {}).items():
            try:
                ray.put(inner)
            except Exception:
                names.append(name.lstrip("_"))
                part = inner
                break
        else:
            break
    return f", in attribute {'.'.join(names)}" if names else ""
