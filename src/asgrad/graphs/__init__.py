"""Communication graphs for decentralized methods, and their mixing properties."""

from asgrad.graphs.base import Graph
from asgrad.graphs.irregular import Path, RandomRegular, Star
from asgrad.graphs.mixing_matrix import Network
from asgrad.graphs.symmetric import Complete, Exponential, Hypercube, Ring, Torus
from asgrad.graphs.user_defined import Edges, Weighted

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
