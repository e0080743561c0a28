"""Server-side gradient corrections: delay compensation and model mixing."""

from asgrad.methods.parts.corrections.base import Correction
from asgrad.methods.parts.corrections.delay_compensation import DelayCompensation
from asgrad.methods.parts.corrections.mixing import Mixing
from asgrad.methods.parts.corrections.sample_weights import SampleWeights

__all__ = ["Correction", "DelayCompensation", "Mixing", "SampleWeights"]
