"""Tests of edge files with node counts, weights or nodes counted from 1."""

from __future__ import annotations

import hashlib

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.testing import assert_allclose

from asgrad.errors import AsgradError
from asgrad.graphs import Edges, Network


@pytest.fixture(scope="module")
def load(tmp_path_factory):
    """A function that writes an edge file and returns its graph."""
    path = tmp_path_factory.mktemp("edges") / "graph.txt"

    def load(text: str) -> Edges:
        path.write_bytes(text.encode())
        return Edges(path)

    return load


@pytest.mark.parametrize(
    "text",
    [
        "3\n0 1\n1 2\n",
        "3 2\n0 1\n1 2\n",
        "2 3\n1 2\n",
        "3 2\n1 2\n2 3\n",
        "3 2\n1 2\n2 1\n",
        "# a path\n3\nnode1,node2\n1,2\n3,2\n",
        "0 1 1\n1 2 1.0\n",
        "0.0 1.0\n1.000e+00 2.000e+00\n",
    ],
)
def test_unweighted_path(load, text):
    network = Network.of(load(text), 3)
    assert network.edges.tolist() == [[0, 1], [1, 2]]
    assert_allclose(network.weights, 1 / 3)


@pytest.mark.parametrize(
    "text",
    [
        "2 1 0.5\n0 1 0.125\n",
        "3 2\n1 2 0.125\n2 3 0.5\n",
        "from;to;weight\n0;1;0,125\n1;2;0,5\n",
        "0 1 {'weight': 0.125}\n1 2 {'weight': 0.5}\n",
        "0 0 0.875\n0 1 0.125\n1 0 0.125\n1 2 0.5\n",
    ],
)
def test_weighted_path(load, text):
    expected = [[0.875, 0.125, 0], [0.125, 0.375, 0.5], [0, 0.5, 0.5]]
    assert Network.of(load(text), 3).matrix.toarray().tolist() == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("5\n0 1\n1 2\n2 3\n", "declares 5 nodes, but the run has 4 workers"),
        ("4 3\n1 2\n1 3\n1 4\n", "the first pair, 4 3, may be an edge or the numbers"),
        ("0 1 .5\n1 2 .75\n2 3 .1\n", "got 1.25 for node 1"),
        ("0 1 .5\n1 2 .25\n2 3 .1\n3 3 .1\n", "got 0.2 for node 3"),
        ("0 1 .5\n1 0 .25\n2 3 .1\n", "the edge 1 0 is listed with different weights"),
        ("0 1 .5\n1 2\n", "line 2: expected a finite weight > 0 on every edge"),
        ("0 1 -1\n", "line 1: expected a finite weight > 0"),
        ("a,b,latency\n0,1,.1\n", "the third column must be named weight"),
        (f"0 {10**30}\n", "line 1: expected a pair of node indices"),
        ("[[0, 1], [1, 2]]", "is JSON"),
    ],
)
def test_invalid_file_is_rejected(load, error_line, text, message):
    assert message in error_line(lambda: Network.of(load(text), 4))


def test_checksum_covers_weights(load):
    """The checksum of a file without weights is stored in saved runs."""
    digest = hashlib.sha256(np.array([0, 1, 1, 2], np.int64).tobytes()).hexdigest()
    assert load("0 1\n1 2\n").edges.endswith(f"@{digest[:8]}")
    assert load("0 1 0.5\n") != load("0 1 0.25\n")


@settings(max_examples=100, deadline=None, derandomize=True)
@given(
    parents=st.lists(st.integers(0, 99), min_size=1, max_size=7),
    base=st.sampled_from([0, 1]),
    separator=st.sampled_from([" ", "\t", ",", ";", ", "]),
    has_count=st.booleans(),
    has_weights=st.booleans(),
)
def test_written_tree_is_read_back(load, parents, base, separator, has_count, has_weights):
    edges = [(parent % node, node, node / 64) for node, parent in enumerate(parents, 1)]
    rows = [(i + base, j + base, weight)[: 2 + has_weights] for i, j, weight in edges]
    n_nodes = len(edges) + 1
    lines = [str(n_nodes)] * has_count + [separator.join(map(str, row)) for row in rows]
    graph = load("\n".join(lines))
    assert graph.pairs(n_nodes).tolist() == [[i, j] for i, j, _ in sorted(edges)]
    if has_weights:
        assert graph.explicit_weights(n_nodes).tolist() == [weight for *_, weight in sorted(edges)]


@settings(max_examples=300, deadline=None, derandomize=True)
@given(st.lists(st.sampled_from([*"0123  ,;\n\n#-²a", "0 1\n", "1 2\n", " .5", "{}", "9" * 20])))
def test_any_text_gives_mixing_matrix_or_one_line_error(load, pieces):
    try:
        matrix = Network.of(load("".join(pieces)), 3).matrix.toarray()
    except AsgradError as error:
        message = str(error)
    else:
        assert (matrix == matrix.T).all()
        assert_allclose(matrix.sum(axis=1), 1)
        return
    assert len(message.splitlines()) == 1
