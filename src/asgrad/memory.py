"""Shared-memory SGD schemes such as Hogwild! and Leashed-SGD, and their worker options."""
# ruff: noqa: F401, F403

import sys

from asgrad.methods.memory import *
from asgrad.methods.memory import __all__, schemes

sys.modules[f"{__name__}.schemes"] = schemes  # as with os.path, so that it can be imported
