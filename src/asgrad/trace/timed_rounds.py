"""Recognizing a trace of timed rounds, whose method may be a subclass with another label."""

from __future__ import annotations

from asgrad.trace.header import Header

WEIGHTINGS = ("uniform", "samples", "share", "workers")
TIMED_ROUNDS = "timed_rounds"
"""Key in the constants of such a subclass's trace: the index of its `weights` in `WEIGHTINGS`."""


def get_round_weighting(header: Header) -> str | None:
    """Return the option `weights` of a trace of timed rounds, or None for another method."""
    name, _, parameters = header.method.partition(":")
    for index, weights in enumerate(WEIGHTINGS):
        is_named = name == "rounds" and f"weights={weights}" in parameters
        if is_named or header.constants.get(TIMED_ROUNDS) == index:
            return weights
    return WEIGHTINGS[0] if name == "rounds" else None
