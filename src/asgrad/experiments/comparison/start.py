"""Starting a planned comparison, which may be a point of a sweep."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

from asgrad.errors import AsgradError
from asgrad.experiments.comparison.measuring.lanes import Key
from asgrad.experiments.comparison.measuring.run_start import FEW_EVALUATIONS
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.experiments.comparison.running.backends import ReplayBackend
from asgrad.experiments.comparison.running.code_record import keep_marks, mark_written
from asgrad.experiments.comparison.running.edited_code import PROBED, Edits
from asgrad.experiments.comparison.running.probes import find_changed_probes, record_probes
from asgrad.experiments.comparison.running.simulation import center_grids, digest_traces
from asgrad.experiments.comparison.running.smoothness import keep_smoothness
from asgrad.experiments.comparison.running.stored_labels import check_stored_labels
from asgrad.experiments.comparison.settings import ComparisonSettings
from asgrad.experiments.comparison.storage.files import get_digests
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from asgrad.experiments.comparison.tuning.session import Session
from asgrad.trace import Trace


class Recomputation(NamedTuple):
    """The methods of one stored comparison that `recompute` concerns."""

    named: set[str]
    edited: set[str]
    """Those whose saved runs come from other code."""
    begun: set[str]
    """The methods that an interrupted call began to recompute."""

    def select(self, begun: set[str]) -> set[str]:
        """Return the methods to start again. A requeued job continues what it has `begun`."""
        return self.edited | (self.named - begun)


def check_resumed(
    plan: ComparisonPlan,
    identity: dict[str, Any],
    traces: Mapping[Key, Trace],
    writer: ComparisonWriter,
    edits: Edits,
) -> Recomputation:
    """Raise if the run that `writer` resumes had other settings or traces than `plan`.

    Changes of the user's code are added to `edits` instead. This changes no file.
    """
    old, new = writer.stored_requests.get("tuning_runs"), plan.options.tuning_runs
    if new and new < (old or math.inf):
        raise AsgradError(
            f"compare: cannot resume {writer.target} with tuning_runs={new}, because it started "
            f"with {old or 'no such limit'}; omit it, or choose another folder."
        )
    named, played = edits.select(plan.recipes), digest_traces(plan, traces)
    writer.set_aside(named)
    writer.check(identity, played, [])  # other settings explain more than a changed value does
    saved = writer.list_saved_methods()
    kept = [method for method in saved if method not in named]
    mark_written(writer.digests, plan)
    compare = partial(edits.list_changes, get_digests(writer.metadata), writer.digests)
    changes = {method: compare(method) for method in saved if method in writer.digests}
    for method in kept:
        edits.add(method, changes.get(method, ()))
    if not edits.changes:
        writer.check(identity, played, kept)
        check_stored_labels(plan, writer, traces, kept)
    if not (edits.changes or edits.ignores_all or writer.has_dropped_replays):
        for label in find_changed_probes(plan, _select_probes(writer, kept), traces):
            for method in [label] if writer.digests[label] else kept:  # else it is the problem
                edits.add(method, [PROBED + label])
    edited = {m for m in named if changes.get(m) or writer.list_changed_traces(played, m)}
    return Recomputation(named, edited & {*saved}, {*writer.recomputed})


def _select_probes(writer: ComparisonWriter, methods: Collection[str]) -> dict[str, Any]:
    """Return the stored probes on which the saved runs of `methods` depend."""
    if not (methods and get_digests(writer.metadata)):
        return {}
    # The probe of a built-in method stands for the problem.
    kept = tuple(f"{m} in " for m, own in writer.digests.items() if m in methods or not own)
    probes = writer.metadata.get("probes", {})
    return {name: probe for name, probe in probes.items() if name.startswith(kept)}


def start(
    plan: ComparisonPlan,
    identity: dict[str, Any],
    traces: Mapping[Key, Trace],
    writer: ComparisonWriter | None,
    backend: ReplayBackend,
    progress: Callable[[float], None] | None,
    force: bool,
    settings: ComparisonSettings | None = None,
) -> Session:
    """Place the first stepsizes of `plan`, begin its folder, and return its session.

    `identity` and `settings` are those of `ComparisonWriter.begin`.
    """
    plan = center_grids(plan, traces, force)
    if writer:
        plan, writer.model_seed = keep_smoothness(plan, writer), plan.seeds[0]
        keep_marks(writer.digests, get_digests(writer.metadata))
        writer.probes = _select_probes(writer, writer.list_saved_methods())
        if not backend.ray:  # a driver may lack the GPU
            record_probes(plan, writer, traces)
        writer.begin(identity, plan.requested(), digest_traces(plan, traces), settings)
    pool = backend.make_pool(plan, writer, progress, force)
    if plan.rule.is_strict and plan.horizon.evaluations <= FEW_EVALUATIONS:
        # A cache holds a run and its start as separate entries.
        pool.includes_starts = plan.measures_starts and not pool.run_cache
    return Session(plan, pool, traces)
