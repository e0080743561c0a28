"""A graph on so many nodes, with weights: the matrix W of a round of gossip, and how fast it mixes.

A round is X⁺ = W X, W symmetric and doubly stochastic: means stay, and what nodes differ by shrinks
by λ = max(|λ_2|, |λ_n|) at least.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Set
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from asgrad._utils.registry import resolve
from asgrad._utils.system import check_memory
from asgrad.errors import (
    AsgradError,
    AsgradWarning,
    check_choice,
    check_decay,
    check_integer,
    check_positive,
    safe_ndim,
)
from asgrad.graphs.base import Graph
from asgrad.graphs.explicit import Edges, Weighted, sort_node_names

_DENSE = 1000  # nodes up to which all eigenvalues are computed where one is asked for
_MOST_DENSE = 6000  # and where all of them are
_ROUNDING = 1e-9
_LEAST = 1e-15  # a smaller part of a neighbour's model is lost in rounding
_TOLERANCE = 1e-2  # of the eigenvector of a large graph
_NEAR_ONE = 0.97  # from here on the gap would be known too badly

WEIGHTS: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    "metropolis": lambda degrees: 1.0 / (1.0 + degrees),
    "third": lambda degrees: np.full(degrees.size, 1.0 / 3.0),
    "half": lambda degrees: 0.5 / degrees,
    "lazy": lambda degrees: 0.5 / (1.0 + degrees),
}
"""What an edge weighs, by the larger degree of its ends; the rest of a node's weight is its own.

"metropolis" is Metropolis and Hastings' choice, ⅓ on a ring and 1/n where all are neighbours;
"third" is ⅓ everywhere; "half" is ½–¼–¼ on a ring; "lazy" is (I + W)/2 of "metropolis". The last
two have no negative eigenvalue.
"""


class Tree(NamedTuple):
    """The shortest ways from all nodes to node 0."""

    order: np.ndarray
    """int64 of shape (n_nodes,): each node after its parent."""
    parent: np.ndarray
    """int64 of shape (n_nodes,), by node; −1 for node 0."""
    height: int


@dataclass(frozen=True, eq=False)
class Network:
    """A graph on so many nodes, with weights.

    Attributes
    ----------
    n_nodes : int
    edges : numpy.ndarray
        int64 of shape (n_edges, 2): i < j, rising.
    weights : numpy.ndarray
        float64 of shape (n_edges,): W_ij; a node's own weight is what is left of 1.
    shape : tuple of int, optional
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
        """Return a graph's network.

        Parameters
        ----------
        graph : Graph, str, networkx.Graph, list of pairs or matrix
            An object, its text as on the command line, "torus:rows=4", or a matrix W.
        n_nodes : int >= 1
        weights : str
            A name in `WEIGHTS`; what a matrix says stands.
        slack : float in (0, 1]
            κ: gossip with κ W + (1 − κ) I, which mixes more slowly.

        Raises
        ------
        AsgradError
            If a parameter is refused, nodes are not connected, or W would not bring them together.
        """
        n_nodes = check_integer("Network", "n_nodes", n_nodes, minimum=1)
        check_memory("Network", f"{n_nodes} nodes", 50.0 * n_nodes)
        found = parse_graph("Network", graph)
        check_weights("Network", weights, slack)
        owner = type(found).__name__
        edges = found.pairs(n_nodes)
        degrees = np.bincount(edges.ravel(), minlength=n_nodes)
        given = found.own_weights(n_nodes)
        if given is None:
            given = WEIGHTS[weights](degrees[edges].max(axis=1, initial=0).astype(np.float64))
        shares = np.bincount(edges.ravel(), np.repeat(given, 2), minlength=n_nodes)
        if shares.max() > 1.0 + _ROUNDING:
            node = int(shares.argmax())
            remedy = "make them smaller" if isinstance(found, Weighted) else "take 'metropolis'"
            raise AsgradError(
                f"{owner}: weights must leave every node a part >= 0 of its own, but the "
                f"{degrees[node]} edges of node {node} weigh {shares[node]:.3g}; {remedy}."
            )
        given = float(slack) * given
        if given.min(initial=1.0) < _LEAST:
            raise AsgradError(
                f"{owner}: every edge must weigh at least {_LEAST:g}, got {given.min():.3g}: "
                "models would never mix; take a larger slack or weight."
            )
        network = cls(n_nodes, edges, given, found.shape(n_nodes))
        network._check_mixing(owner)
        return network

    def _check_mixing(self, owner: str) -> None:
        """Refuse a network on which gossip would not end in agreement: λ = 1."""
        from scipy.sparse import block_array
        from scipy.sparse.csgraph import connected_components

        adjacency = self.matrix - _diagonal(self.own)
        n_parts = connected_components(adjacency, directed=False, return_labels=False)
        if n_parts > 1:
            raise AsgradError(
                f"{owner}: the graph must be connected, got {n_parts} parts among {self.n_nodes} "
                "nodes; add edges, or take another seed."
            )
        if self.n_nodes == 1 or self.own.max() > _ROUNDING:
            return
        # Without weights of their own nodes of two colours would swap models for ever. There are
        # two colours if and only if the graph's double cover falls apart.
        cover = block_array([[None, adjacency], [adjacency, None]])
        if connected_components(cover, directed=False, return_labels=False) > 1:
            raise AsgradError(
                f"{owner}: weights must have λ < 1, got 1: no node keeps a part of its own "
                "model, so that neighbours swap theirs for ever; take slack=0.5."
            )

    @cached_property
    def own(self) -> np.ndarray:
        """float64 of shape (n_nodes,): W_ii."""
        shares = np.bincount(self.edges.ravel(), np.repeat(self.weights, 2), minlength=self.n_nodes)
        return np.maximum(1.0 - shares, 0.0)

    @cached_property
    def matrix(self) -> Any:
        """W as a sparse matrix of SciPy, float64, by rows."""
        from scipy.sparse import coo_array

        i, j = self.edges.T
        places = np.concatenate([i, j]), np.concatenate([j, i])
        beside = coo_array((np.tile(self.weights, 2), places), (self.n_nodes, self.n_nodes))
        return (beside + _diagonal(self.own)).tocsr()

    @cached_property
    def spectrum(self) -> np.ndarray:
        """float64 of shape (n_nodes,): all eigenvalues of W, rising; the last is 1.

        Raises
        ------
        AsgradError
            If there are too many nodes, and they do not all see the same.
        """
        if self.shape is not None:
            row = self.matrix[[0]].toarray().reshape(self.shape)
            return np.sort(np.fft.fftn(row).real.ravel())
        if self.n_nodes > _MOST_DENSE:
            raise AsgradError(
                f"Network: the spectrum of a graph like this takes at most {_MOST_DENSE} nodes, "
                f"got {self.n_nodes}; its eigenvalue λ is there for any number."
            )
        found: np.ndarray = np.linalg.eigvalsh(self.matrix.toarray())
        return found

    @cached_property
    def eigenvalue(self) -> float:
        """λ = max(|λ_2|, |λ_n|); of a large graph an estimate to some 10⁻³ of it.

        Raises
        ------
        AsgradError
            If it is 1 but for rounding.
        """
        if self.n_nodes == 1:
            return 0.0
        if self.shape is not None or self.n_nodes <= _DENSE:
            found = float(max(abs(self.spectrum[0]), abs(self.spectrum[-2]), 0.0))
        else:
            found = self._estimated()
        if not 1.0 - found > _LEAST:
            raise AsgradError(
                "Network: weights must have λ < 1, got 1 but for rounding: models hardly mix; take "
                "a larger slack, or larger weights."
            )
        return found

    def _estimated(self) -> float:
        """Return λ by Lanczos' method, or by a factorisation where the gap is too small."""
        from scipy.linalg import eigh_tridiagonal
        from scipy.sparse.linalg import ArpackNoConvergence, LinearOperator, eigsh

        if len(self.edges) == self.n_nodes - 1 and (np.diff(self.edges) == 1).all():  # a path
            bands = {"d": self.own, "e": self.weights, "eigvals_only": True, "select": "i"}
            last = (self.n_nodes - 2,) * 2
            return max(abs(eigh_tridiagonal(**bands, select_range=k)[0]) for k in ((0, 0), last))
        start = np.random.default_rng(0).normal(size=self.n_nodes)
        apart = LinearOperator(
            self.matrix.shape, matvec=lambda x: self.matrix @ x - x.mean(), dtype=np.float64
        )
        options = {"v0": start, "return_eigenvectors": False}
        try:
            # An eigenvalue errs by the square of its vector's error.
            found = float(eigsh(apart, 1, ncv=40, tol=_TOLERANCE, maxiter=8, **options)[0])
        except ArpackNoConvergence:
            found = 1.0
        if abs(found) < _NEAR_ONE:
            return abs(found)
        matrix, beyond = self.matrix.tocsc(), 1.0 + 1e-9
        largest = float(eigsh(matrix, 2, sigma=beyond, **options).min())
        if self._least >= -largest:
            return largest
        return max(largest, -float(eigsh(matrix, 1, sigma=-beyond, **options)[0]))

    @property
    def _least(self) -> float:
        """Below this no eigenvalue lies, by Gershgorin: a node's neighbours weigh 1 − W_ii."""
        return 2.0 * float(self.own.min()) - 1.0

    @cached_property
    def ends(self) -> np.ndarray:
        """λ_n and λ_2, the least and largest eigenvalue beside 1; of many nodes a bound, and λ."""
        if self.n_nodes == 1:
            return np.zeros(2)
        if self.shape is not None or self.n_nodes <= _DENSE:
            return self.spectrum[[0, -2]]
        return np.array([max(self._least, -self.eigenvalue), self.eigenvalue])

    @property
    def gap(self) -> float:
        """1 − λ."""
        return 1.0 - self.eigenvalue

    @cached_property
    def diameter(self) -> int:
        """How many edges the farthest two nodes are apart."""
        if self.n_nodes == 1:
            return 0
        if self.shape is not None:  # one node stands for all
            return self.tree.height
        import networkx as nx  # only here: importing it takes a quarter of a second

        graph = nx.Graph()
        graph.add_edges_from(self.edges.tolist())
        return int(nx.diameter(graph, usebounds=True))

    @cached_property
    def tree(self) -> Tree:
        """Along which gradients can be gathered, and their mean spread."""
        from scipy.sparse.csgraph import breadth_first_order

        order, parent = breadth_first_order(self.matrix, 0, directed=False)
        parent[0] = -1
        depth = np.zeros(self.n_nodes, np.int64)
        for node in order[1:]:
            depth[node] = depth[parent[node]] + 1
        return Tree(order.astype(np.int64), parent.astype(np.int64), int(depth.max()))

    @property
    def mixing_time(self) -> int:
        """t_mix: after so many rounds whatever one node knew is spread to within ½ (MixML).

        ⌈ln(2√n)/ln(1/λ)⌉, an upper bound; 1 where one round suffices.
        """
        if self.eigenvalue < _ROUNDING:
            return 1
        return max(1, math.ceil(math.log(2 * math.sqrt(self.n_nodes)) / -math.log(self.eigenvalue)))

    @property
    def rounds(self) -> int:
        """R = ⌈½ ln n/√(1 − λ)⌉: how many rounds of accelerated gossip DeTAG takes a phase."""
        return max(1, math.ceil(0.5 * math.log(self.n_nodes) / math.sqrt(self.gap)))

    @property
    def acceleration(self) -> float:
        """η of accelerated gossip, see `acceleration`."""
        return acceleration(self.eigenvalue)

    def contraction(self, rounds: int, acceleration: float | None = None) -> float:
        """Return by how much R rounds of accelerated gossip shrink what nodes differ by, at least.

        The largest size in `phase`, exact. Warns if it is above 1: with eigenvalues near −λ few
        rounds drive nodes apart.

        Parameters
        ----------
        rounds : int >= 0
            R.
        acceleration : float in [0, 1), optional
            η; by default what suits λ. 0 is plain gossip.
        """
        found = float(np.abs(self.phase(rounds, acceleration)).max(initial=0.0))
        if found > 1.0:
            warnings.warn(
                f"accelerated gossip with R = {rounds} makes nodes differ up to {found:.3g} times "
                "more: W has eigenvalues near −λ; take weights='half' or 'lazy', slack=0.5, or a "
                "larger R.",
                AsgradWarning,
                stacklevel=2,
            )
        return found

    def phase(self, rounds: int, acceleration: float | None = None) -> np.ndarray:
        """Return what R rounds of accelerated gossip make of W's eigenvalues beside 1, float64.

        z_{r+1} = (1 + η) W z_r − η z_{r−1}, z_{−1} = z_0, makes of an eigenvalue μ the polynomial
        p_{r+1}(μ) = (1 + η) μ p_r − η p_{r−1}, p_{−1} = p_0 = 1. Parameters as of `contraction`.
        """
        check_integer("Network", "rounds", rounds, minimum=0)
        eta = self.acceleration if acceleration is None else acceleration
        check_decay("Network", "acceleration", eta)
        mu = self.spectrum[:-1]
        step = np.zeros((mu.size, 2, 2))  # (p_r, p_{r−1}) ↦ (p_{r+1}, p_r)
        step[:, 0, 0], step[:, 0, 1], step[:, 1, 0] = (1.0 + eta) * mu, -eta, 1.0
        found: np.ndarray = np.linalg.matrix_power(step, rounds)[:, 0].sum(axis=1)
        return found


def acceleration(eigenvalue: float) -> float:
    """Return η = (1 − √(1 − λ²))/(1 + √(1 − λ²))."""
    root = math.sqrt(max(0.0, 1.0 - eigenvalue**2))
    return (1.0 - root) / (1.0 + root)


def parse_graph(owner: str, said: Any) -> Graph:
    """Return the graph that an argument is, see `Network.of`; of a network its own."""
    if isinstance(said, Network):
        said = said.matrix
    if isinstance(said, Set):  # such as the edges of a networkx graph
        said = list(said)
    if hasattr(said, "iloc"):  # a table of pandas
        if {*said.index} == {*said.columns}:
            said = said.loc[names := sort_node_names(said.index), names]
        said = said.to_numpy()
    if isinstance(said, list | tuple) and len(said):  # rows of W, or two pairs of whole numbers
        is_square = all(safe_ndim(row) == 1 and len(row) == len(said) for row in said)
        said = np.array(said) if is_square else said
    if getattr(said, "shape", None) == (1, 1) and said.sum() == 1:
        said = [(0, 0)]  # one node by itself
    try:
        if isinstance(said, list | tuple) or (hasattr(said, "nodes") and hasattr(said, "edges")):
            return Edges(said)
        if isinstance(said, np.ndarray) and said.dtype.kind in "iu" and said.shape[1:] == (2,):
            return Edges(said)  # such as `Network.edges`; no W is of whole numbers
        if isinstance(said, np.ndarray) or hasattr(said, "toarray"):
            return Weighted(said)
    except AsgradError as error:  # which names the class that was made of it
        wrong = str(error).partition(": ")[2]
        raise type(error)(f"{owner}: graph must be one: {wrong}") from error
    found: Graph = resolve(owner, "graph", said, Graph, "ag.graphs.Ring()")
    return found


def check_weights(owner: str, weights: str, slack: float) -> None:
    """Refuse a rule for weights that there is not, and a slack that is none."""
    check_choice("weights", weights, WEIGHTS)
    if not check_positive(owner, "slack", slack) <= 1:
        raise AsgradError(f"{owner}: slack must lie in (0, 1], got {slack:g}.")


def _diagonal(numbers: np.ndarray) -> Any:
    """Return a sparse diagonal matrix."""
    from scipy.sparse import dia_array

    return dia_array((numbers[None], [0]), (numbers.size, numbers.size))
