"""Error feedback as a default, for the compressors whose papers have it.

Their field `feedback` defaults to None, so a label always states the value that a run used.
"""

from __future__ import annotations

from asgrad._base.component import replace_keeping
from asgrad._base.defaults import DefaultInt, get_marked, is_default
from asgrad.errors import check_flag
from asgrad.methods.parts.encoders.base import Encoder
from asgrad.methods.parts.encoders.chained import chain_stages, replace_stage


class _DefaultTrue(DefaultInt):
    """True as a marked default; `bool` has no subclasses."""

    real = True


def resolve_feedback(caller: str, encoder: Encoder) -> None:
    """Check the tracked field `feedback` of a new `encoder`, and turn it on if it is None."""
    if encoder.feedback is None:
        object.__setattr__(encoder, "feedback", _DefaultTrue(1))
    check_flag(caller, "feedback", encoder.feedback)


def without_default_feedback(encoder: Encoder | None) -> Encoder | None:
    """Return `encoder` with error feedback only where the user asked for it."""
    for stage in chain_stages(encoder):
        if encoder and is_default(get_marked(stage, "feedback")):
            encoder = replace_stage(encoder, stage, replace_keeping(stage, feedback=False))
    return encoder
