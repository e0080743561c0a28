# mypy: allow-untyped-defs
"""Comparison of timestamps with a tolerance for ties, and compensated summation of durations.

The rounding error of each start + duration is accumulated per worker and added back once it reaches
2^-46 of the time. Sums that are mathematically equal therefore stay tied in runs of any length and
in any unit of time. Whole seconds up to 2^43 are exact.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels.decorators import inlined

# Timestamps at most this many ULPs (steps between adjacent float64 values) apart are tied, which is
# 2^-44 to 2^-43 of the time. Summing the same durations in another order or unit differs by less
# than half of this (see `due_correction`), and random times are almost never this close.
TIE_ULPS = 512
# The largest uncorrected error relative to the timestamp, which is at most 128 ULPs.
_MAX_RELATIVE_ERROR = 2.0**-46


@inlined
def to_ordinal(time):
    """Return the rank of `time` >= 0 among all float64 values, as an int64.

    Adjacent floats have consecutive ranks, so a difference of ranks is a distance in ULPs.
    """
    return np.float64(time).view(np.int64)


@inlined
def from_ordinal(ordinal):
    """Return the float64 with the given rank among all non-negative floats; see `to_ordinal`."""
    return np.int64(ordinal).view(np.float64)


@inlined
def is_later(time, reference):
    """Return True if `time` is later than `reference` by more than the tie tolerance."""
    return to_ordinal(time) > to_ordinal(reference) + TIE_ULPS


def latest_tied(times: np.ndarray) -> np.ndarray:
    """Return, for each time >= 0, the largest float64 that still counts as simultaneous with it."""
    ordinals: np.ndarray = np.ascontiguousarray(times, np.float64).view(np.int64) + TIE_ULPS
    return ordinals.view(np.float64)


@inlined
def due_correction(timestamp, remainder):
    """Return the correction to add to the next duration after `timestamp`.

    This is the accumulated rounding error `remainder` if it is significant relative to the
    timestamp, and 0 otherwise.
    """
    return remainder if abs(remainder) > _MAX_RELATIVE_ERROR * timestamp else 0.0


@inlined
def rounding_error(timestamp, duration):
    """Return the exact rounding error of timestamp + duration (Knuth's two-sum)."""
    total = timestamp + duration
    added = total - timestamp
    return (timestamp - (total - added)) + (duration - added)
