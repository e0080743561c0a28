"""Communication graphs for decentralized methods, and their mixing properties."""

from asgrad.graphs.base import Graph
from asgrad.graphs.explicit import Edges, Weighted
from asgrad.graphs.irregular import Path, RandomRegular, Star
from asgrad.graphs.network import Network
from asgrad.graphs.symmetric import Complete, Exponential, Hypercube, Ring, Torus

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
