"""Rejecting worker times that probably do not mean what their user intends.

Only new runs are checked, because a resumed run must keep the times with which it began.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from asgrad._base.specs import format_value, is_given
from asgrad._base.tables.names import name_key
from asgrad.errors import AsgradError, short_repr, warn
from asgrad.times.base import AnyTimes
from asgrad.times.links import Links
from asgrad.times.measured import Measured, find_tables
from asgrad.times.outages import Availability, ScheduledOutages
from asgrad.times.owner_matching import counts_from, find_owner_outages, has_numbered_side

_UNIX_TIME = 1e9  # seconds: a run of 32 years, or the year 2001


def check_times(caller: str, times: AnyTimes, owners: Sequence[str] = ()) -> None:
    """Raise if `times` are ambiguous or partly without effect, for data with these `owners`."""
    for table in find_tables([times]):
        table._cached_durations()
        if text := vars(table).get("_misread_columns"):
            raise AsgradError(f"FromTable: {table.source}: {text}")
    sides = [("the data's owners", owners)]
    for part in times.components:
        if isinstance(part, Links):
            _check_sizes(part)
        elif isinstance(part, ScheduledOutages):
            _check_begin("ScheduledOutages", float(np.max(part.begins)))
        elif isinstance(part, Availability):
            for location, _, (begin, _) in part._read_cells():
                _check_begin(f"Availability: {location}", begin)
        elif isinstance(part, Measured):
            _check_cancellations(getattr(part, "times", part))  # a sweep may repeat it
            sides.append((f"the workers of {part.source}", part.names))
            for side in sides[:-1]:
                _check_names(caller, *side, *sides[-1])
    if file := find_owner_outages(times, owners):
        _check_outage_numbers(file, [name_key(owner) for owner in owners])


def _check_cancellations(run: Measured) -> None:
    """Raise if the times are those of the jobs that were fast enough not to be canceled."""
    run._cached_durations()
    if text := vars(run).get("_cancellations"):
        raise AsgradError(
            f"FromRun: {text} in {run.source}, so the times of the slow jobs are unknown. Measure "
            "with asgrad profile, or with a method that lets all jobs finish, such as pure."
        )


def _check_sizes(links: Links) -> None:
    """Raise if `links` have sizes, but no bandwidth was given, not even an infinite one."""
    names = [name for name in ("size", "upload", "download") if getattr(links, name)]
    if not names or is_given(links, "bandwidth") or is_given(links, "server_bandwidth"):
        return
    fix = f"For 10 Mbit/s, use {links.label},bandwidth=1.25e6"
    if not links.size:
        parts = [Links(links.latency).label] if links.latency else []
        seconds = {"uplink": links.upload, "downlink": links.download}
        parts += [f"{name}:{format_value(value)}" for name, value in seconds.items() if value]
        fix = f"Add bandwidth or, if they are seconds, use {'+'.join(parts)}"
    raise AsgradError(f"Links: the bytes in {' and '.join(names)} need a bandwidth. {fix}")


def _check_begin(source: str, begin: float | str) -> None:
    """Raise if an outage begins at a Unix time. A power of ten stands for "never"."""
    seconds = 0.0
    with suppress(ValueError):  # building the schedule reports other text
        seconds = float(begin)
    if _UNIX_TIME <= seconds < math.inf and not math.log10(seconds).is_integer():
        raise AsgradError(
            f"{source}: times must be seconds since the start of the run, got {seconds:.15g}, "
            "which looks like a Unix time. Subtract the start time."
        )


def _check_names(
    caller: str, subject: str, owners: Sequence[str], source: str, names: Sequence[str]
) -> None:
    """Raise if the `names` of `source` would be paired in order with other names, the `owners`."""
    if counts_from(0, owners) or not has_numbered_side(names, owners):
        return
    first, second = f"{subject} {short_repr(list(owners))}", f"{source} {short_repr(list(names))}"
    if not counts_from(0, names):
        raise AsgradError(
            f"{caller}: {first} do not match {second}. Use the same names, or number one side "
            "from 0 to pair them in this order."
        )
    warn(f"{caller}: {first} are paired in this order with {second}. Use the same names instead.")


def _check_outage_numbers(file: Availability, owners: Sequence[str]) -> None:
    """Raise if the numbers in a file of outages are positions, but also other owners' names."""
    listed = {name for _, name, _ in file._read_cells()}
    if not (listed <= set(owners) and file._lists_positions(len(owners))):
        return
    positions = set(map(str, range(len(owners))))
    for name in sorted(listed):
        if (other := owners[int(float(name))]) != name:
            owner = max(set(owners) - positions, default=name)
            position = min(positions - set(owners), default=name)
            raise AsgradError(
                f"Availability: in {file.path}, worker {name} may be the data's owner {name}, or "
                f"the owner {other} at that position. Add a row with begin = end = 0, which is no "
                f"outage: for worker {owner} if the numbers are owners, or {position} if positions."
            )
