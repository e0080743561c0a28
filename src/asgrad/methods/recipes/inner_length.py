"""The default length of the clients' schedule: the local steps that the run uses, per worker.

`ddp` and `alone` have that schedule on the server, where it counts the gradients of all workers.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from asgrad._base.component import replace_keeping
from asgrad._base.specs import is_given, split, unquote
from asgrad.methods.parts.schedules.run_limits import fit_to_limits, fit_to_stored
from asgrad.methods.parts.work.inner_schedule import parse_schedule, scale_durations
from asgrad.methods.parts.work.local_options import get_inner_options
from asgrad.methods.recipes.base import Parts
from asgrad.methods.recipes.data_parallel import Alone, DataParallel
from asgrad.trace import Trace


def has_open_length(parts: Parts) -> bool:
    """Return True if the clients' schedule needs the length of the run, or its workers."""
    if _get_server_text(parts):
        return parts.schedule is None
    return bool(get_inner_options(parts.work).schedule) and not has_given_length(parts)


def has_given_length(parts: Parts) -> bool:
    """Return True if the clients' schedule, which `parts` must have, states its length."""
    return is_given(_get_schedule(parts), "length")


def with_stored_length[P: Parts](parts: P, stored: str) -> P:
    """Return `parts` with the length that the label `stored` has, unless it has its own."""
    if has_open_length(parts) and _get_server_text(parts):
        for text in split(stored, r"\+(?![\d.])"):
            if text.partition(":")[0] == _get_schedule(parts).name:
                return replace(parts, schedule=parse_schedule(text))
    elif has_open_length(parts):
        for item in split(stored, r",|\+(?![\d.])"):
            if "length=" in (text := item.partition("inner_schedule=")[2]):
                return _with_schedule(parts, fit_to_stored(_get_schedule(parts), unquote(text)))
    return parts


def with_inner_length[P: Parts](parts: P, trace: Trace) -> P:
    """Return `parts`, whose local steps take an omitted length from the run of `trace`."""
    if not has_open_length(parts := with_stored_length(parts, trace.header.recipe)):
        return parts
    n_gradients = int(trace.jobs.work[trace.first_steps >= 0].sum())
    return with_gradient_budget(parts, n_gradients, trace.n_workers)


def with_gradient_budget[P: Parts](parts: P, n_gradients: int, n_workers: int) -> P:
    """Return `parts` with a schedule that spans `n_gradients` of all workers, and its warm-up."""
    n_active = 1 if isinstance(getattr(parts, "named", None), Alone) else n_workers
    schedule = _get_schedule(parts)
    length = n_gradients / (n_active * get_inner_options(parts.work).accumulate)
    limit = max(length, getattr(schedule, "warm_up", 0) + 1)
    schedule = fit_to_limits("Clients", schedule, {"steps": limit})
    if _get_server_text(parts):
        schedule = replace_keeping(scale_durations(schedule, n_active), by="gradients")
        return replace(parts, schedule=schedule)
    return _with_schedule(parts, schedule)


def _get_server_text(parts: Parts) -> str | None:
    named = getattr(parts, "named", None)
    return named.schedule if isinstance(named, DataParallel) else None


def _get_schedule(parts: Parts) -> Any:
    return parse_schedule(_get_server_text(parts) or get_inner_options(parts.work).schedule)


def _with_schedule[P: Parts](parts: P, schedule: Any) -> P:
    work = replace_keeping(parts.work, inner_schedule=schedule)
    for name in ("_epoch_steps", "_fragments"):  # see `epochs.bind_shards`
        if bound := getattr(parts.work, name, ()):
            object.__setattr__(work, name, bound)
    return replace(parts, work=work)
