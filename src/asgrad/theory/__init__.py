"""What the papers promise for a problem and a trace, what was achieved, and what is possible."""

from asgrad.theorems import Constants
from asgrad.theory.batch_times import gathering_times
from asgrad.theory.certificate import Certificate
from asgrad.theory.certify import certify
from asgrad.theory.consistency import Consistency, consistency
from asgrad.theory.constants import constants_of
from asgrad.theory.lower_bounds import (
    LeastTime,
    asynchrony_gain,
    harmonic_means,
    least_time,
    m_sync_time,
    mean_times,
    step_time,
    window_time,
)
from asgrad.theory.mixing import mixing_time
from asgrad.theory.round_complexity import Rounds, enough_rounds, least_rounds
from asgrad.theory.variation import Variation, variation
from asgrad.trace.sequences import arrived, asked, concurrency

__all__ = [
    "Certificate",
    "Consistency",
    "Constants",
    "LeastTime",
    "Rounds",
    "Variation",
    "arrived",
    "asked",
    "asynchrony_gain",
    "certify",
    "concurrency",
    "consistency",
    "constants_of",
    "enough_rounds",
    "gathering_times",
    "harmonic_means",
    "least_rounds",
    "least_time",
    "m_sync_time",
    "mean_times",
    "mixing_time",
    "step_time",
    "variation",
    "window_time",
]
