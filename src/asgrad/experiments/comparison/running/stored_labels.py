"""The check that a stored comparison of a module had the labels and the padding of today.

Its fingerprint does not tell, and `ignore_changes` vouches only for the user's code.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from asgrad._base.migrations.comparisons import UNCHECKED_LABELS
from asgrad.errors import AsgradError, warn
from asgrad.experiments.comparison.measuring.lanes import Key
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.experiments.comparison.running.probes import find_changed_probes
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from asgrad.trace import Trace


def check_stored_labels(
    plan: ComparisonPlan, writer: ComparisonWriter, traces: Mapping[Key, Trace], kept: Sequence[str]
) -> None:
    """Raise if the saved runs of the methods `kept` started otherwise than they would now."""
    if not (kept and writer.stored_requests.get(UNCHECKED_LABELS)):
        return
    # The user may have edited a method that is computed again.
    unedited = tuple(f"{m} in " for m, own in writer.digests.items() if m in kept or not own)
    stored = writer.metadata.get("probes", {})
    probes = {name: probe for name, probe in stored.items() if name.startswith(unedited)}
    remedy = f"pass recompute={writer.list_saved_methods()} (--recompute)"
    if not probes:
        warn(
            f"compare: the rules for labels and padding have been corrected since {writer.target} "
            "began, and it stores nothing that shows whether this affects it. If the changelog "
            f"lists its setting among the results to repeat, {remedy}."
        )
    elif label := next(find_changed_probes(plan, probes, traces), None):
        raise AsgradError(
            f"compare: cannot resume {writer.target}: the first steps of {label} differ from the "
            "stored ones, because the rules for labels and padding have been corrected since, or "
            f"because your code changed. No file was changed. To compute the runs again, {remedy}."
        )
