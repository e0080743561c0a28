"""The cache of networks. It follows edits of a user's graph, but draws a random one only once."""

from __future__ import annotations

import inspect
import random
from functools import lru_cache
from hashlib import sha256

import numpy as np

from asgrad._base.catalog import catalogue
from asgrad._base.contents import GENERATORS, summarize
from asgrad.errors import warn
from asgrad.kernels import is_builtin
from asgrad.kernels.cache import referenced_globals
from asgrad.kernels.refresh import refresh_helpers
from asgrad.methods import graphs
from asgrad.methods.graphs import Graph, Network
from asgrad.methods.graphs.mixing_matrix import parse_graph

_N_CACHED = 4  # a network can be large
_N_DRAWS = 8  # two draws of a small random graph are often equal

_build_builtin = lru_cache(_N_CACHED)(Network.of)


def load_network(owner: str, spec: str, n_nodes: int, weights: str, slack: float) -> Network:
    """Return the network of the graph `spec` for the method with the label `owner`."""
    cls = catalogue(graphs).get(str(spec).partition(":")[0])
    if cls and is_builtin(cls):
        return _build_builtin(spec, n_nodes, weights=weights, slack=slack)
    graph = parse_graph("Network", spec)
    refresh_helpers(graph)
    arguments = (owner, type(graph)), spec, n_nodes, weights, slack
    network, digest = _build_own(*arguments)
    if digest and digest != _digest(graph, n_nodes):
        _build_own.cache_clear()
        network, _ = _build_own(*arguments)
    return network


@lru_cache(_N_CACHED)
def _build_own(
    key: object, spec: str, n_nodes: int, weights: str, slack: float
) -> tuple[Network, bytes | None]:
    """Return a user's network and its digest, or None if it is random. `key` is for the cache."""
    graph = parse_graph("Network", spec)
    before = _summarize_generators(graph)
    network = Network.of(graph, n_nodes, weights=weights, slack=slack)
    if _summarize_generators(graph) == before:  # otherwise more calls would change later draws
        digests = {_digest(parse_graph("Network", spec), n_nodes) for _ in range(_N_DRAWS)}
        if len(digests) == 1:
            return network, digests.pop()
    warn(
        f"{type(graph).__name__}: the graph uses a shared or unseeded random generator, so replays "
        "may get other edges, and edits may be missed; use np.random.default_rng(seed) in pairs()."
    )
    return network, None


def _digest(graph: Graph, n_nodes: int) -> bytes:
    arrays = graph.pairs(n_nodes), graph.explicit_weights(n_nodes), graph.shape(n_nodes)
    return sha256(b"".join(np.asarray(array, np.float64).tobytes() for array in arrays)).digest()


def _summarize_generators(graph: Graph) -> list[object]:
    """Return the states of the global random generators, and of those that `graph` refers to."""
    members = [member for cls in type(graph).__mro__ for member in vars(cls).values()]
    used = [value for f in members if inspect.isfunction(f) for value in referenced_globals(f)]
    own = [summarize(value) for value in members + used if isinstance(value, GENERATORS)]
    return [random.getstate(), summarize(np.random.get_state(legacy=False)), *own]  # noqa: NPY002
