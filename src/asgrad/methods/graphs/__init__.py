"""Communication graphs for decentralized methods, and their mixing properties."""

from asgrad.methods.graphs.base import Graph
from asgrad.methods.graphs.mixing_matrix import Network
from asgrad.methods.graphs.topologies import (
    Complete,
    Exponential,
    Hypercube,
    Path,
    RandomRegular,
    Ring,
    Star,
    Torus,
)
from asgrad.methods.graphs.user_defined import Edges, Weighted

__all__ = [
    "Complete",
    "Edges",
    "Exponential",
    "Graph",
    "Hypercube",
    "Network",
    "Path",
    "RandomRegular",
    "Ring",
    "Star",
    "Torus",
    "Weighted",
]
