"""Extending a comparison that began before a result was corrected."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path

from asgrad._compat.old_behaviors import DECAYS_UNUSED, MODULE_CHANGE, has_changed_module
from asgrad.errors import warn
from asgrad.experiments.comparison.lanes import Key
from asgrad.problems import Problem
from asgrad.trace import Trace
from asgrad.trace.format_versions import peek_json


def match_saved_traces(
    traces: Mapping[Key, Trace], problems: Collection[Problem], folder: Path
) -> dict[Key, Trace]:
    """Return `traces`, marked to replay with the weight decay of the comparison in `folder`.

    Warn if that comparison trained a module differently. Only its saved traces tell its release, so
    an unfinished comparison counts as current.
    """
    path = next(folder.glob("traces/*/header.json"), None)
    header = peek_json(path) if path else {}
    is_old = bool(header) and not header.get("environment")
    if is_old and any(map(has_changed_module, problems)):
        warn(
            f"compare: {folder} was written by release 5490280c or earlier, and new results differ "
            f"from the saved ones: {MODULE_CHANGE}. Start a new comparison."
        )
    has_unused = any(getattr(problem, "optional_tensors", ()) for problem in problems)
    if not (has_unused and (is_old or DECAYS_UNUSED in header.get("bound", ()))):
        return dict(traces)
    marked = {}  # scenarios that share a trace must continue to share it
    for trace in set(traces.values()):
        constants = trace.header.constants | {DECAYS_UNUSED: 1.0}
        marked[trace] = replace(trace, header=replace(trace.header, constants=constants))
    return {key: marked[trace] for key, trace in traces.items()}
