"""Reading of edge lists from text files."""

from __future__ import annotations

import hashlib
import math
import re
from array import array
from io import StringIO
from pathlib import Path
from typing import NamedTuple

import numpy as np

from asgrad._base.system import check_memory
from asgrad._base.text_io import read_text
from asgrad.errors import AsgradError, short_repr
from asgrad.methods.graphs.base import normalize_edges

_SEPARATORS = str.maketrans(dict.fromkeys(',;"', " "))
"""Separators and quotes that may surround the nodes in an edge file."""
_ATTRIBUTES = re.compile(r"\{(?:'weight': *([^,{}]+))?\}\s*$")
"""The attribute dict that networkx writes, if it is empty or holds only a weight."""
_DECIMAL_COMMA = re.compile(r'(?<=[\s;"])(\d+),(\d+"?\s*)$')
_INDEX = re.compile(r"\d{1,9}(\.0+)?|\d\.\d+e\+0[0-8]")
"""A node index, which a spreadsheet or `numpy.savetxt` may write as a float."""
_TOLERANCE = 1e-6  # on sums of weights, which may have been rounded


class EdgeFile(NamedTuple):
    """The content of an edge file, with the nodes numbered as in the file."""

    path: str
    pairs: np.ndarray
    """The two nodes on each line, int64 of shape (n_lines, 2)."""
    weights: np.ndarray | None
    """The edge weight on each line, float64 of shape (n_lines,), if the file has weights."""
    n_nodes: int | None
    """The number of nodes, if the first line states it."""

    @property
    def checksum(self) -> str:
        """A checksum of the edges and weights as 8 hexadecimal digits. It is stored in labels."""
        weights = b"" if self.weights is None else self.weights.tobytes()
        return hashlib.sha256(self.pairs.tobytes() + weights).hexdigest()[:8]

    def resolve(self, n_nodes: int) -> tuple[np.ndarray, np.ndarray | None]:
        """Return the edges in the format of `Graph.pairs`, and their weights if there are any."""
        if self.n_nodes not in (None, n_nodes):
            raise AsgradError(
                f"Edges: {self.path} declares {self.n_nodes} nodes, but the run has {n_nodes} "
                f"workers. Use n_workers={self.n_nodes} (--workers {self.n_nodes})."
            )
        pairs = self.pairs[1:] if self._starts_with_counts(n_nodes) else self.pairs
        if (pairs.min(), pairs.max()) == (1, n_nodes):
            pairs = pairs - 1
        elif pairs.max() + 1 != n_nodes or pairs.min() > 0:
            raise AsgradError(
                f"Edges: {self.path}: nodes must be 0 to {n_nodes - 1} or 1 to {n_nodes}, one for "
                f"each worker, got {pairs.min()} to {pairs.max()}."
            )
        edges = normalize_edges(pairs, n_nodes)
        return edges, None if self.weights is None else self._edge_weights(pairs, edges, n_nodes)

    def _starts_with_counts(self, n_nodes: int) -> bool:
        """Return True if the file starts with the numbers of nodes and edges, not an edge."""
        first, rest = self.pairs[0].tolist(), self.pairs[1:]
        if self.n_nodes or self.weights is not None or first != [n_nodes, len(rest)]:
            return False
        if not rest.size or rest.min() == 0 or len(rest) >= n_nodes:
            return bool(rest.size)
        if not (np.sort(rest, axis=1) == sorted(first)).all(axis=1).any():
            if np.unique(rest).size < n_nodes:  # a node occurs only in the first pair
                return False
            raise AsgradError(
                f"Edges: {self.path}: the first pair, {first[0]} {first[1]}, may be an edge or the "
                "numbers of nodes and edges. Swap its nodes if it is an edge, otherwise remove it."
            )
        return True

    def _edge_weights(self, pairs: np.ndarray, edges: np.ndarray, n_nodes: int) -> np.ndarray:
        """Return the weights of `edges`, after checking that they form a mixing matrix."""
        assert self.weights is not None
        is_loop = pairs[:, 0] == pairs[:, 1]
        keys = pairs.min(axis=1) * n_nodes + pairs.max(axis=1)
        _, first, inverse = np.unique(keys, return_index=True, return_inverse=True)
        weights: np.ndarray = self.weights[first][~is_loop[first]]
        totals = np.bincount(edges.ravel(), np.repeat(weights, 2), minlength=n_nodes)
        sums = totals[pairs] + np.where(is_loop, self.weights, 0.0)[:, None]
        is_repeated = self.weights != self.weights[first][inverse]
        is_unbalanced = (sums.max(axis=1) > 1 + _TOLERANCE) | (
            is_loop & (sums[:, 0] < 1 - _TOLERANCE)
        )
        if is_repeated.any():
            i, j = self.pairs[is_repeated.argmax()]
            raise AsgradError(
                f"Edges: {self.path}: the edge {i} {j} is listed with different weights. The "
                "mixing matrix must be symmetric; list each edge once."
            )
        if is_unbalanced.any():
            row = is_unbalanced.argmax()
            raise AsgradError(
                f"Edges: {self.path}: a node's weights must sum to at most 1, or to 1 with its "
                f"self-loop, got {sums[row].max():.7g} for node "
                f"{self.pairs[row, sums[row].argmax()]}. Rescale the weights or remove them."
            )
        return weights / totals.max() if totals.max() > 1 else weights


def read_edge_file(path: str | Path) -> EdgeFile:
    """Read a file with two nodes and an optional weight per line, and any common separator.

    The edges may follow a header and a line with the number of nodes, or of nodes and edges.
    """
    text = read_text("Edges", path)[0]
    check_memory("Edges", f"reading {path}", 4 * len(text) + 100 * text.count("\n"))
    nodes, weights = array("q"), array("d")
    header: list[str] = []
    n_nodes = None
    for number, line in enumerate(StringIO(text, newline=None), 1):
        words = _split_fields(line)
        if not words:
            continue
        is_index = [bool(_INDEX.fullmatch(word)) and float(word).is_integer() for word in words[:2]]
        if not nodes and is_index == [True] and n_nodes is None:
            n_nodes = int(float(words[0]))
        elif not (nodes or header or re.search(r"\b\d", " ".join(words))):
            header = words
        elif is_index == [True, True] and len(words) <= 3:
            # A single pair above weighted edges may be the numbers of nodes and edges.
            is_after_pair = len(words) == 3 and len(nodes) == 2 and not weights and n_nodes is None
            if is_after_pair and nodes[0] > 1 and nodes[1] == _count_records(text, number):
                n_nodes, nodes = nodes[0], array("q")
            nodes.extend(int(float(word)) for word in words[:2])
            weights.extend(map(_parse_weight, words[2:]))
            if weights and not (2 * len(weights) == len(nodes) and 0 < weights[-1] < math.inf):
                rule = "a finite weight > 0 on every edge or on none"
                raise _line_error(path, number, rule, line)
        else:
            raise _line_error(path, number, "a pair of node indices >= 0", line)
    if not nodes:
        raise AsgradError(
            f"Edges: {path} has no edges. Write one pair of nodes per line, such as 0 1."
        )
    if weights and header and not re.fullmatch(r"w|.*weights?|value", header[-1], re.IGNORECASE):
        raise AsgradError(
            f"Edges: {path}: the third column must be named weight, got the header "
            f"{short_repr(header)}. Rename or remove the column."
        )
    # Weights that are all 1 describe an adjacency matrix.
    has_weights = any(weight != 1 for weight in weights)
    pairs = np.array(nodes, np.int64).reshape(-1, 2)
    return EdgeFile(str(path), pairs, np.array(weights) if has_weights else None, n_nodes)


def _split_fields(line: str) -> list[str]:
    """Split a line of an edge file into its fields, ignoring any comment."""
    content = _ATTRIBUTES.sub(r" \1", re.split("[#%]", line, maxsplit=1)[0])
    words = content.translate(_SEPARATORS).split()
    if len(words) == 4:
        words = _DECIMAL_COMMA.sub(r"\1.\2", content).translate(_SEPARATORS).split()
    return words


def _count_records(text: str, first: int) -> int:
    """Count the lines of an edge file that are not blank or comments, from line `first` on."""
    lines = enumerate(StringIO(text, newline=None), 1)
    return sum(bool(_split_fields(line)) for number, line in lines if number >= first)


def _parse_weight(word: str) -> float:
    """Parse an edge weight; return NaN if it is not a number."""
    try:
        return float(word)
    except ValueError:
        return math.nan


def _line_error(path: str | Path, number: int, expected: str, line: str) -> AsgradError:
    """Return the error for a line of an edge file that does not have the `expected` content."""
    return AsgradError(
        f"Edges: {path}, line {number}: expected {expected}, got {short_repr(line.strip())}."
    )
