"""Decentralized SGD methods, in which workers exchange models with their neighbors in a graph."""
# ruff: noqa: F401, F403

from asgrad.methods.gossip import *
from asgrad.methods.gossip import __all__
