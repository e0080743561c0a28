"""Turning the messages in the times of a recorded run into links, which a job pays for once."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from asgrad.times.base import AnyTimes
from asgrad.times.conditions import Condition, Conditions
from asgrad.times.fixed import Fixed
from asgrad.times.job_parts import COMPUTING
from asgrad.times.links import Links
from asgrad.times.measured import FromRun, RecordedMessages
from asgrad.times.transfers import Downlink, Uplink


def get_source(times: AnyTimes) -> Any:
    """Return the model of the job times, without conditions and before a sweep repeated it."""
    model = times.components[0]
    return getattr(model, "times", model)


def find_messages(times: AnyTimes) -> RecordedMessages | None:
    """Return the messages of the run behind `times`, if no `Uplink` or `Downlink` replaces them."""
    if not isinstance(run := get_source(times), FromRun):
        return None
    run._cached_durations()
    return vars(run).get("_messages")


def separate_messages(times: AnyTimes, *, are_constant: bool = False) -> AnyTimes:
    """Return `times` with the recorded messages as links, unless `Links` replaces them.

    With `are_constant`, the messages become one latency, which also suits decentralized methods.
    """
    if not find_messages(times):
        return times
    model = times.components[0]
    if vars(model).get("_separated", [None])[0] is not model:  # a copy has other workers or parts
        # Each part reads the run, which must not be repeated for every simulation.
        vars(model)["_separated"] = model, *_separate(model, get_source(times))
    _, computing, links = vars(model)["_separated"]
    conditions = times.conditions if isinstance(times, Conditions) else ()
    free: list[Condition] = [type(link)(Fixed(0.0)) for link in links]
    if any(isinstance(condition, Links) for condition in conditions):
        links = free
    elif are_constant:
        means = ([seconds.mean() for seconds in link.times._cached_durations()] for link in links)
        links = [Links(tuple(map(sum, zip(*means, strict=True)))), *free]
    return Conditions(computing, (*conditions, *links))


def _separate(model: Any, run: FromRun) -> tuple[AnyTimes, list[Condition]]:
    """Return the computing times and the links of `model`, which is `run` or repeats it."""

    def select(part: str) -> AnyTimes:
        times = (run if part == COMPUTING else replace(run, ordered=False))._for_parts(part)
        return times if model is run else replace(model, times=times)

    kinds = (kind for kind in (Uplink, Downlink) if kind.about in run._job_parts)
    return select(COMPUTING), [kind(select(kind.about), share=1.0) for kind in kinds]
