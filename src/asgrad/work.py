"""Jobs with several gradients: gradient accumulation, local steps and estimators."""
# ruff: noqa: F401, F403

from asgrad.methods.parts.work import *
from asgrad.methods.parts.work import __all__
