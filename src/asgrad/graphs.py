"""Communication graphs for decentralized methods, and their mixing properties."""
# ruff: noqa: F401, F403

from asgrad.methods.graphs import *
from asgrad.methods.graphs import __all__
