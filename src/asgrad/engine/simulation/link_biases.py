"""Warnings of communication times that favor some methods.

A recorded run is reported if more than 10% of its job times is communication.
"""

from __future__ import annotations

from asgrad.errors import warn
from asgrad.methods.parts.encoders import PrivateMomentum
from asgrad.methods.recipes import Recipe
from asgrad.times import AnyTimes, FromRun, Links
from asgrad.times.job_parts import LINK_NAMES

_MAX_COMMUNICATION = 0.1


def warn_of_recorded_messages(times: AnyTimes, recipe: Recipe, *, sets_work: bool) -> None:
    """Warn if times from a run include communication that is not right for `recipe`."""
    model, *conditions = times.components
    run = getattr(model, "times", model)  # a sweep may repeat it
    if not (isinstance(run, FromRun) and "_communication" in vars(run)):
        return
    share, recorded, had_work = vars(run)["_communication"]
    has_links = any(isinstance(condition, Links) for condition in conditions)
    compresses = recipe.encoder and type(recipe.encoder) is not PrivateMomentum
    may_differ = had_work or sets_work or recipe.work or compresses or recipe.download
    if share <= _MAX_COMMUNICATION or not (has_links or (may_differ and recorded != recipe.label)):
        return
    names = [name for part, name in LINK_NAMES.items() if part in run._job_parts]
    line = times.label + "".join(f"+{name}:{0 if has_links else run.label}" for name in names)
    effect = "which every local step repeats and compression does not shorten. To time it per job"
    if has_links:
        effect = "to which links adds its own. To leave it out"
    elif "+" in recorded:
        effect += " (with share=1 for a link whose recorded messages were compressed)"
    warn(f"FromRun: {share:.0%} of the times in {run.run} is communication, {effect}, use {line}")
