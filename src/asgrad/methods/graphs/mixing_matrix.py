"""Mixing matrices of gossip networks, and their spectral properties.

A gossip round is X⁺ = W X, where W is symmetric and doubly stochastic. It preserves the mean of the
nodes' models and multiplies their distance from it by at most λ = max(|λ_2|, |λ_n|).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Set
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from asgrad._base.instability import warn_of_instability
from asgrad._base.notes import with_advice
from asgrad._base.spec_parser import resolve
from asgrad._base.system import check_memory
from asgrad.errors import (
    AsgradError,
    check_choice,
    check_decay,
    check_integer,
    check_positive,
    safe_ndim,
)
from asgrad.methods.graphs.base import Graph
from asgrad.methods.graphs.user_defined import Edges, Weighted, sort_node_names

_DENSE_THRESHOLD = 1000  # up to this many nodes, λ comes from the full spectrum
_MAX_DENSE_NODES = 6000  # largest graph whose full spectrum is computed on request
_ROUNDING = 1e-9
_MIN_WEIGHT = 1e-15  # smaller edge weights are lost in rounding
_TOLERANCE = 1e-2  # eigenvector tolerance for large graphs
_NEAR_ONE = 0.97  # above this λ, the Lanczos estimate of the gap is too coarse

WEIGHTS: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    "metropolis": lambda degrees: 1.0 / (1.0 + degrees),
    "third": lambda degrees: np.full(degrees.size, 1.0 / 3.0),
    "half": lambda degrees: 0.5 / degrees,
    "lazy": lambda degrees: 0.5 / (1.0 + degrees),
}
"""Rules that give an edge's weight from the larger degree of its two nodes.

A node's self-weight is 1 minus the weights of its edges. "metropolis" is the Metropolis-Hastings
rule: ⅓ on a ring and 1/n on the complete graph. "third" is ⅓ for every edge. "half" is ½–¼–¼ on a
ring. "lazy" is (I + W)/2 for the W of "metropolis". The last two have no negative eigenvalues.
"""


class Tree(NamedTuple):
    """A shortest-path tree rooted at node 0."""

    order: np.ndarray
    """int64 of shape (n_nodes,): the nodes, each after its parent."""
    parent: np.ndarray
    """int64 of shape (n_nodes,): the parent of each node; −1 for node 0."""
    height: int


@dataclass(frozen=True, eq=False)
class Network:
    """A graph with a fixed number of nodes and its mixing matrix W.

    Attributes
    ----------
    n_nodes : int
        Number of nodes.
    edges : numpy.ndarray
        int64 of shape (n_edges, 2): the sorted pairs (i, j) with i < j.
    weights : numpy.ndarray
        float64 of shape (n_edges,): W_ij. The self-weight W_ii makes each row sum to 1.
    shape : tuple of int or None
        See `Graph.shape`.

    Examples
    --------
    >>> import asgrad as ag
    >>> ring = ag.graphs.Network.of("ring", 8)
    >>> ring.diameter, round(ring.eigenvalue, 4), ring.rounds
    (4, 0.8047, 3)
    """

    n_nodes: int
    edges: np.ndarray
    weights: np.ndarray
    shape: tuple[int, ...] | None = None

    @classmethod
    def of(
        cls, graph: Any, n_nodes: int, *, weights: str = "metropolis", slack: float = 1.0
    ) -> Network:
        """Build the network of a graph with `n_nodes` nodes.

        Parameters
        ----------
        graph : Graph, str, networkx.Graph, list of pairs or matrix
            A graph, a spec string such as "torus:rows=4", an edge list or a mixing matrix W.
        n_nodes : int >= 1
            Number of nodes.
        weights : {"metropolis", "third", "half", "lazy"}
            The rule for edge weights; see `WEIGHTS`. Ignored if `graph` has weights.
        slack : float in (0, 1]
            κ: the mixing matrix becomes κ W + (1 − κ) I, which mixes more slowly.

        Raises
        ------
        AsgradError
            If a parameter is invalid, the graph is disconnected, or gossip would not reach
            consensus.
        """
        n_nodes = check_integer("Network", "n_nodes", n_nodes, minimum=1)
        check_memory("Network", f"{n_nodes} nodes", 50.0 * n_nodes)
        topology = parse_graph("Network", graph)
        check_weights("Network", weights, slack)
        caller = type(topology).__name__
        edges = topology.pairs(n_nodes)
        degrees = np.bincount(edges.ravel(), minlength=n_nodes)
        edge_weights = topology.explicit_weights(n_nodes)
        if edge_weights is None:
            larger_degrees = degrees[edges].max(axis=1, initial=0).astype(np.float64)
            edge_weights = WEIGHTS[weights](larger_degrees)
        totals = np.bincount(edges.ravel(), np.repeat(edge_weights, 2), minlength=n_nodes)
        if totals.max() > 1.0 + _ROUNDING:
            node = int(totals.argmax())
            is_weighted = isinstance(topology, Weighted)
            hint = "Reduce the weights" if is_weighted else "Use weights='metropolis'"
            raise AsgradError(
                f"{caller}: a node's edge weights must sum to at most 1, but the "
                f"{degrees[node]} edges of node {node} sum to {totals[node]:.3g}. {hint}."
            )
        edge_weights = float(slack) * edge_weights
        if edge_weights.min(initial=1.0) < _MIN_WEIGHT:
            raise AsgradError(
                f"{caller}: every edge weight must be at least {_MIN_WEIGHT:g} for models to mix, "
                f"got {edge_weights.min():.3g}. Increase slack or the weights."
            )
        network = cls(n_nodes, edges, edge_weights, topology.shape(n_nodes))
        network._check_mixing(caller)
        return network

    def _check_mixing(self, caller: str) -> None:
        """Raise if gossip on this network would not reach consensus, that is, if λ = 1."""
        from scipy.sparse import block_array, diags_array
        from scipy.sparse.csgraph import connected_components

        adjacency = self.matrix - diags_array(self.own)
        n_components = connected_components(adjacency, directed=False, return_labels=False)
        if n_components > 1:
            raise AsgradError(
                f"{caller}: the graph must be connected, got {n_components} components among "
                f"{self.n_nodes} nodes. Add edges or use another seed."
            )
        if self.n_nodes == 1 or self.own.max() > _ROUNDING:
            return
        # On a bipartite graph without self-weights, the two sides swap models forever. A connected
        # graph is bipartite if and only if its double cover is disconnected.
        cover = block_array([[None, adjacency], [adjacency, None]])
        if connected_components(cover, directed=False, return_labels=False) > 1:
            raise AsgradError(
                f"{caller}: weights must have λ < 1, got 1: the graph is bipartite and has no "
                "self-weights, so neighbors swap models forever. Use slack=0.5."
            )

    @cached_property
    def own(self) -> np.ndarray:
        """The weight W_ii that each node gives its own model, float64 of shape (n_nodes,)."""
        totals = np.bincount(self.edges.ravel(), np.repeat(self.weights, 2), minlength=self.n_nodes)
        return np.maximum(1.0 - totals, 0.0)

    @cached_property
    def matrix(self) -> Any:
        """The mixing matrix W as a float64 SciPy CSR array."""
        from scipy.sparse import coo_array, diags_array

        i, j = self.edges.T
        indices = np.concatenate([i, j]), np.concatenate([j, i])
        off_diagonal = coo_array((np.tile(self.weights, 2), indices), (self.n_nodes, self.n_nodes))
        return (off_diagonal + diags_array(self.own)).tocsr()

    @cached_property
    def spectrum(self) -> np.ndarray:
        """The eigenvalues of W in increasing order, float64 of shape (n_nodes,). The last is 1.

        Raises
        ------
        AsgradError
            If the graph has more than 6000 nodes and no grid symmetry.
        """
        if self.shape is not None:
            row = self.matrix[[0]].toarray().reshape(self.shape)
            return np.sort(np.fft.fftn(row).real.ravel())
        if self.n_nodes > _MAX_DENSE_NODES:
            raise AsgradError(
                "Network: the spectrum of a graph without grid symmetry is limited to "
                f"{_MAX_DENSE_NODES} nodes, got {self.n_nodes}. The attribute eigenvalue (λ) is "
                "available at any size."
            )
        eigenvalues: np.ndarray = np.linalg.eigvalsh(self.matrix.toarray())
        return eigenvalues

    @cached_property
    def eigenvalue(self) -> float:
        """λ = max(|λ_2|, |λ_n|), the factor by which a gossip round shrinks disagreement at worst.

        λ_2 and λ_n are the second largest and the smallest eigenvalue of the mixing matrix. For
        large graphs λ is estimated, to a relative error near 10⁻³.

        Raises
        ------
        AsgradError
            If λ equals 1 up to rounding.
        """
        if self.n_nodes == 1:
            return 0.0
        if self.shape is not None or self.n_nodes <= _DENSE_THRESHOLD:
            value = float(max(abs(self.spectrum[0]), abs(self.spectrum[-2]), 0.0))
        else:
            value = self._estimate_eigenvalue()
        if not 1.0 - value > _MIN_WEIGHT:
            raise AsgradError(
                "Network: weights must have λ < 1, got 1 up to rounding, so models barely "
                "mix. Increase slack or the weights."
            )
        return value

    def _estimate_eigenvalue(self) -> float:
        """Estimate the second largest eigenvalue magnitude of a large mixing matrix.

        It uses Lanczos iteration, or shift-invert if the spectral gap is small.
        """
        from scipy.linalg import eigh_tridiagonal
        from scipy.sparse.linalg import ArpackNoConvergence, LinearOperator, eigsh

        if len(self.edges) == self.n_nodes - 1 and (np.diff(self.edges) == 1).all():  # a path
            bands = {"d": self.own, "e": self.weights, "eigvals_only": True, "select": "i"}
            last = (self.n_nodes - 2,) * 2
            return max(abs(eigh_tridiagonal(**bands, select_range=k)[0]) for k in ((0, 0), last))
        start = np.random.default_rng(0).normal(size=self.n_nodes)
        deflated = LinearOperator(
            self.matrix.shape, matvec=lambda x: self.matrix @ x - x.mean(), dtype=np.float64
        )
        options = {"v0": start, "return_eigenvectors": False}
        try:
            # The eigenvalue error is the square of the eigenvector error.
            estimate = float(eigsh(deflated, 1, ncv=40, tol=_TOLERANCE, maxiter=8, **options)[0])
        except ArpackNoConvergence:
            estimate = 1.0
        if abs(estimate) < _NEAR_ONE:
            return abs(estimate)
        matrix, shift = self.matrix.tocsc(), 1.0 + 1e-9
        largest = float(eigsh(matrix, 2, sigma=shift, **options).min())
        if self._lower_bound >= -largest:
            return largest
        return max(largest, -float(eigsh(matrix, 1, sigma=-shift, **options)[0]))

    @property
    def _lower_bound(self) -> float:
        """Gershgorin's lower bound on the eigenvalues: a row's off-diagonal sum is 1 − W_ii."""
        return 2.0 * float(self.own.min()) - 1.0

    @cached_property
    def ends(self) -> np.ndarray:
        """The smallest and the second largest eigenvalue of the mixing matrix, as an array.

        For large graphs, a lower bound and the estimate `eigenvalue` are used instead.
        """
        if self.n_nodes == 1:
            return np.zeros(2)
        if self.shape is not None or self.n_nodes <= _DENSE_THRESHOLD:
            return self.spectrum[[0, -2]]
        return np.array([max(self._lower_bound, -self.eigenvalue), self.eigenvalue])

    @property
    def gap(self) -> float:
        """The spectral gap of the mixing matrix, 1 − `eigenvalue`; larger means faster mixing."""
        return 1.0 - self.eigenvalue

    @cached_property
    def diameter(self) -> int:
        """The largest shortest-path distance between two nodes, in edges."""
        if self.n_nodes == 1:
            return 0
        if self.shape is not None:  # by symmetry, node 0 is representative
            return self.tree.height
        import networkx as nx  # deferred: the import takes a quarter of a second

        graph = nx.Graph()
        graph.add_edges_from(self.edges.tolist())
        return int(nx.diameter(graph, usebounds=True))

    @cached_property
    def tree(self) -> Tree:
        """A spanning tree for gathering gradients and broadcasting their mean."""
        from scipy.sparse.csgraph import breadth_first_order

        order, parent = breadth_first_order(self.matrix, 0, directed=False)
        parent[0] = -1
        depth = np.zeros(self.n_nodes, np.int64)
        for node in order[1:]:
            depth[node] = depth[parent[node]] + 1
        return Tree(order.astype(np.int64), parent.astype(np.int64), int(depth.max()))

    @property
    def mixing_time(self) -> int:
        """The mixing time t_mix of MixML: the rounds until any distribution is within ½ of uniform.

        This is the upper bound ⌈ln(2√n)/ln(1/λ)⌉, or 1 if one round suffices.
        """
        if self.eigenvalue < _ROUNDING:
            return 1
        return max(1, math.ceil(math.log(2 * math.sqrt(self.n_nodes)) / -math.log(self.eigenvalue)))

    @property
    def rounds(self) -> int:
        """R = ⌈½ ln n/√(1 − λ)⌉, the number of accelerated gossip rounds per phase of DeTAG."""
        return max(1, math.ceil(0.5 * math.log(self.n_nodes) / math.sqrt(self.gap)))

    @property
    def acceleration(self) -> float:
        """The momentum of accelerated gossip, η = (1 − √(1 − λ²))/(1 + √(1 − λ²))."""
        root = math.sqrt(max(0.0, 1.0 - self.eigenvalue**2))
        return (1.0 - root) / (1.0 + root)

    def contraction(self, rounds: int, acceleration: float | None = None) -> float:
        """Return the worst-case factor by which R accelerated rounds scale the consensus error.

        The factor is exact: the largest magnitude in `phase`. A warning is issued if it exceeds 1,
        which can happen for small R if W has eigenvalues near −λ.

        Parameters
        ----------
        rounds : int >= 0
            The number of rounds R.
        acceleration : float in [0, 1), optional
            The momentum η; 0 is plain gossip. Default: the attribute `acceleration`.
        """
        factor = float(np.abs(self.phase(rounds, acceleration)).max(initial=0.0))
        if factor > 1.0:
            warn_of_instability(
                with_advice(
                    f"accelerated gossip with R = {rounds} increases the consensus error by a "
                    f"factor of up to {factor:.3g}, because W has eigenvalues near −λ",
                    "Use weights='half' or 'lazy', slack=0.5, or a larger R",
                ),
                stacklevel=2,
            )
        return factor

    def phase(self, rounds: int, acceleration: float | None = None) -> np.ndarray:
        """Return the eigenvalues of R rounds of accelerated gossip, except the eigenvalue 1.

        The iteration z_{r+1} = (1 + η) W z_r − η z_{r−1}, z_{−1} = z_0, maps an eigenvalue μ of W
        to p_R(μ), where p_{r+1} = (1 + η) μ p_r − η p_{r−1} and p_{−1} = p_0 = 1. R is `rounds`
        and η is `acceleration`, as in `contraction`. The result is float64 of shape (n_nodes − 1,).
        """
        check_integer("Network", "rounds", rounds, minimum=0)
        eta = self.acceleration if acceleration is None else acceleration
        check_decay("Network", "acceleration", eta)
        mu = self.spectrum[:-1]
        step = np.zeros((mu.size, 2, 2))  # (p_r, p_{r−1}) ↦ (p_{r+1}, p_r)
        step[:, 0, 0], step[:, 0, 1], step[:, 1, 0] = (1.0 + eta) * mu, -eta, 1.0
        values: np.ndarray = np.linalg.matrix_power(step, rounds)[:, 0].sum(axis=1)
        return values


def parse_graph(caller: str, spec: Any) -> Graph:
    """Return the `Graph` for a `Network` or for any argument that `Network.of` accepts."""
    if isinstance(spec, Network):
        spec = spec.matrix
    if isinstance(spec, Set):  # such as the edges of a networkx graph
        spec = list(spec)
    if hasattr(spec, "iloc"):  # a pandas DataFrame
        if {*spec.index} == {*spec.columns}:
            spec = spec.loc[names := sort_node_names(spec.index), names]
        spec = spec.to_numpy()
    if isinstance(spec, list | tuple) and len(spec):  # a square list is W or two integer pairs
        is_square = all(safe_ndim(row) == 1 and len(row) == len(spec) for row in spec)
        spec = np.array(spec) if is_square else spec
    if getattr(spec, "shape", None) == (1, 1) and spec.sum() == 1:
        spec = [(0, 0)]  # a single node
    try:
        if isinstance(spec, list | tuple) or (hasattr(spec, "nodes") and hasattr(spec, "edges")):
            return Edges(spec)
        if isinstance(spec, np.ndarray) and spec.dtype.kind in "iu" and spec.shape[1:] == (2,):
            return Edges(spec)  # such as `Network.edges`; a valid W is never an integer array
        if isinstance(spec, np.ndarray) or hasattr(spec, "toarray"):
            return Weighted(spec)
    except AsgradError as error:  # replace the class name in the message by the caller
        reason = str(error).partition(": ")[2]
        raise type(error)(f"{caller}: graph must be a valid graph: {reason}") from error
    graph: Graph = resolve(caller, "graph", spec, Graph, "ag.graphs.Ring()")
    return graph


def check_weights(caller: str, weights: str, slack: float) -> None:
    """Raise if `weights` is not a known rule or `slack` is not in (0, 1]."""
    check_choice("weights", weights, WEIGHTS)
    if not check_positive(caller, "slack", slack) <= 1:
        raise AsgradError(f"{caller}: slack must lie in (0, 1], got {slack:g}.")
