"""Graphs that somebody gives edge by edge: pairs, networkx graphs, matrices of weights."""

from __future__ import annotations

import hashlib
import os
import re
import warnings
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from asgrad._utils.text_io import read_text
from asgrad.errors import AsgradError, AsgradWarning, ArgumentTypeError, short_repr
from asgrad.graphs.base import Graph, normalize_edges

_BETWEEN = str.maketrans(dict.fromkeys(',;"', " "))
"""What may stand around the nodes of a file."""
_SIGNED = re.compile(r"(.+)@([0-9a-f]{8})", re.DOTALL)
"""The path of a file, and what tells its edges from all others."""
_ROUNDING = 1e-6
"""By how much sums of weights that somebody has computed, maybe in float32, may miss 1."""


@dataclass(frozen=True)
class Edges(Graph):
    """The pairs that are given.

    Parameters
    ----------
    edges : sequence of pairs of int, networkx.Graph, or path
        Nodes are numbered from 0; those of a networkx graph by their names, see `sort_node_names`. What
        its edges weigh is not looked at: that says a matrix, see `Weighted`.
        As a text 0/1/1/2: the edges 0–1 and 1–2. A file has a pair a line; what is kept of it is
        its path and a checksum, since a run must not go on with other edges than it had.
    """

    edges: Any = (0, 1)

    name: ClassVar[str] = "edges"

    def __post_init__(self) -> None:
        if isinstance(self.edges, str | Path):
            path = os.path.abspath(os.path.expanduser(self.edges))  # a run is repeated elsewhere
            if os.path.exists(path) or not _SIGNED.fullmatch(path):
                path += f"@{_checksum(_read(self.edges))}"
            object.__setattr__(self, "edges", path)
            return
        given = _numbered(self.edges)
        try:
            numbers = np.asarray(given)
            in_pairs = numbers.size % 2 == 0 and numbers.shape[1:] in ((), (2,))
            good = numbers.dtype.kind in "iu" and in_pairs and numbers.size > 0
        except ValueError:
            good = False
        if not (good and (numbers >= 0).all()):
            raise ArgumentTypeError(
                "Edges: edges must be pairs of nodes, numbered from 0, such as "
                f"[(0, 1), (1, 2)], got {short_repr(given)}."
            )
        object.__setattr__(self, "edges", tuple(numbers.ravel().tolist()))

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the pairs of neighbours, int64 of shape (n_edges, 2): i < j, rising, each once."""
        pairs = _unchanged(self.edges) if isinstance(self.edges, str) else np.array(self.edges)
        return normalize_edges(_within("Edges", pairs, n_nodes), n_nodes)


@dataclass(frozen=True)
class Weighted(Graph):
    """Edges with weights of their own: a matrix W that somebody has made.

    Parameters
    ----------
    weights : array of shape (n_nodes, n_nodes), or (i, j, w, i, j, w, …)
        W, symmetric and with rows of sum 1; or its entries above the diagonal, as in a text
        0/1/0.5/1/2/0.25.
    """

    weights: Any = (0, 1, 0.5)

    name: ClassVar[str] = "weighted"

    def __post_init__(self) -> None:
        given = self.weights
        given = given.toarray() if hasattr(given, "toarray") else given
        try:
            numbers = np.zeros(()) if np.iscomplexobj(given) else np.asarray(given, np.float64)
        except (TypeError, ValueError, OverflowError):
            numbers = np.zeros(())
        if numbers.size and numbers.ndim == 2 and numbers.shape[0] == numbers.shape[1]:
            numbers = _above_diagonal(numbers)
        elif not (numbers.ndim == 1 and numbers.size % 3 == 0 and numbers.size):
            raise ArgumentTypeError(
                "Weighted: weights must be a square matrix, or i, j, w for each edge, got "
                f"{short_repr(given)}."
            )
        rows = numbers.reshape(-1, 3)
        nodes = rows[:, :2]
        if not ((nodes >= 0) & (nodes == np.floor(nodes)) & (nodes < 2**31)).all():
            raise AsgradError(
                f"Weighted: weights must name nodes by numbers from 0, got {short_repr(given)}."
            )
        if not (np.isfinite(rows[:, 2]) & (rows[:, 2] > 0)).all():
            raise AsgradError(f"Weighted: weights must be finite and > 0, got {short_repr(given)}.")
        pairs = nodes.astype(np.int64)
        if normalize_edges(pairs, int(pairs.max()) + 1).shape != pairs.shape:
            raise AsgradError("Weighted: weights must name each edge once, from node to node.")
        order = np.lexsort((pairs.max(axis=1), pairs.min(axis=1)))
        said = [
            (min(i, j), max(i, j), w)
            for (i, j), w in zip(pairs[order].tolist(), rows[order, 2].tolist(), strict=True)
        ]
        object.__setattr__(self, "weights", tuple(number for edge in said for number in edge))

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the pairs of neighbours, int64 of shape (n_edges, 2): i < j, rising, each once."""
        pairs = np.array(self.weights).reshape(-1, 3)[:, :2].astype(np.int64)
        return _within("Weighted", pairs, n_nodes)

    def own_weights(self, n_nodes: int) -> np.ndarray:
        """Return the weights of the edges, float64."""
        return np.array(self.weights, np.float64).reshape(-1, 3)[:, 2]


def _read(path: str | Path) -> np.ndarray:
    """Return the pairs of a file: a pair a line, between any marks, with names above or not."""
    pairs: list[list[int]] = []
    has_names = False
    for number, line in enumerate(read_text("Edges", path).splitlines(), 1):
        words = re.split("[#%]", line, maxsplit=1)[0].translate(_BETWEEN).split()
        if words[2:] == ["{}"]:  # what networkx knows of an edge
            del words[2:]
        if len(words) == 2 and all(map(str.isdecimal, words)):
            pairs.append([int(word) for word in words])
        elif words and (pairs or has_names or re.search(r"\d", line)):
            remedy = " What edges weigh is said by a matrix." if len(words) > 2 else ""
            raise AsgradError(
                f"Edges: {path}, line {number}: there must be a pair of nodes from 0 on, got "
                f"{short_repr(line)}.{remedy}"
            )
        else:
            has_names = has_names or bool(words)
    if not pairs:
        raise AsgradError(f"Edges: {path} has no edges; write a pair of nodes a line, such as 0 1.")
    return np.array(pairs, np.int64)


def _unchanged(signed: str) -> np.ndarray:
    """Return the pairs of a file, if they are those that it had when it was named."""
    path, _, checksum = signed.rpartition("@")
    pairs = _read(path)
    if _checksum(pairs) != checksum:
        raise AsgradError(
            f"Edges: {path} must have the edges that it had when it was named, got others; put "
            "those back, or name it anew."
        )
    return pairs


def _checksum(pairs: np.ndarray) -> str:
    """Return what tells these pairs from all others."""
    return hashlib.sha256(pairs.tobytes()).hexdigest()[:8]


def _numbered(given: Any) -> Any:
    """Return a networkx graph's edges with its nodes numbered; else what was given."""
    if not (hasattr(given, "nodes") and hasattr(given, "edges")):
        return given
    if given.is_directed():
        raise AsgradError(
            "Edges: edges must go both ways, got a directed graph; take graph.to_undirected()."
        )
    nodes = list(given.nodes)
    if len(nodes) == 1:
        return [(0, 0)]
    for node in nodes:
        if set(given[node]) <= {node}:
            raise AsgradError(
                f"Edges: every node must have a neighbour, {node!r} has none; take it out of the "
                "graph, or give it an edge."
            )
    if any(weight != 1 for *_, weight in given.edges.data("weight", default=1)):
        warnings.warn(
            "the weights of a networkx graph's edges are not used; for a W of your own give that "
            "as a matrix.",
            AsgradWarning,
            stacklevel=2,
        )
    number = {node: place for place, node in enumerate(sort_node_names(nodes))}
    return [(number[one], number[other]) for one, other, *_ in given.edges]


def sort_node_names(names: Iterable[Any]) -> list[Any]:
    """Return names of nodes as workers are numbered: numbers by their size, other texts sorted, as
    the owners of rows and of measured times are; what is neither as it comes."""
    found = list(names)
    if all(str(name).isdecimal() for name in found):  # networkx reads those of a file as text
        return sorted(found, key=int)
    return sorted(found) if all(isinstance(name, str) for name in found) else found


def _within(owner: str, pairs: np.ndarray, n_nodes: int) -> np.ndarray:
    """Return the pairs, if there is a node for each worker."""
    if pairs.max() + 1 != n_nodes:
        raise AsgradError(
            f"{owner}: nodes must be 0 to {n_nodes - 1}, one for each worker, got {pairs.min()} to "
            f"{pairs.max()}."
        )
    return pairs


def _above_diagonal(matrix: np.ndarray) -> np.ndarray:
    """Return i, j, w of every edge of W, one after the other, if W can be gossiped with."""
    good = np.isfinite(matrix) & (matrix >= 0)
    if not good.all():
        i, j = np.unravel_index(int(good.argmin()), good.shape)
        raise AsgradError(
            f"Weighted: weights must be finite and >= 0, got {matrix[i, j]:g} from node {j} to {i}."
        )
    apart = np.abs(matrix - matrix.T)
    if apart.max() > _ROUNDING:
        i, j = np.unravel_index(int(apart.argmax()), apart.shape)
        raise AsgradError(
            f"Weighted: weights must be symmetric, got {matrix[i, j]:g} from node {j} to {i} and "
            f"{matrix[j, i]:g} back."
        )
    sums = matrix.sum(axis=1)
    if np.abs(sums - 1.0).max() > _ROUNDING:
        row = int(np.abs(sums - 1.0).argmax())
        raise AsgradError(
            "Weighted: weights must be doubly stochastic, every row with the sum 1, got "
            f"{sums[row]:.7g} in row {row}; of neighbours alone make a graph: "
            "networkx.from_numpy_array(matrix)."
        )
    rows, columns = np.nonzero(np.triu(matrix, 1))
    if not rows.size:
        raise AsgradError("Weighted: weights must join at least two nodes, got a diagonal matrix.")
    most = (sums - matrix.diagonal()).max()  # above 1 by rounding, where a node has no own weight
    return np.stack([rows, columns, matrix[rows, columns] / max(1.0, most)], axis=1).ravel()
