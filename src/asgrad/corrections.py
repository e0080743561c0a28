"""Server-side gradient corrections: delay compensation and model mixing."""
# ruff: noqa: F401, F403

from asgrad.methods.parts.corrections import *
from asgrad.methods.parts.corrections import __all__
