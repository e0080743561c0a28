"""Tests of graphs and mixing matrices against formulas, dense algebra and networkx."""

from __future__ import annotations

import math
import time

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from scipy.sparse import csr_array

from asgrad import gossip, graphs
from asgrad._base.catalog import catalogue
from asgrad._base.spec_parser import build
from asgrad.errors import AsgradError, AsgradWarning
from asgrad.graphs import Network
from asgrad.methods.gossip.base import get_network

pytestmark = pytest.mark.slow

NETWORKX = {
    "complete": nx.complete_graph,
    "hypercube": lambda n: nx.hypercube_graph(n.bit_length() - 1),
    "path": nx.path_graph,
    "ring": nx.cycle_graph,
    "star": lambda n: nx.star_graph(n - 1),
    "torus": lambda n: nx.grid_2d_graph(4, n // 4, periodic=True),
    "exponential": lambda n: nx.circulant_graph(n, [1, 2, 4, 8]),
}


@pytest.mark.parametrize("name", NETWORKX)
def test_graphs_match_networkx(name):
    reference = NETWORKX[name](16)
    expected = nx.convert_node_labels_to_integers(reference, ordering="sorted")
    result = Network.of(name, 16)
    assert {tuple(edge) for edge in result.edges.tolist()} == {
        tuple(sorted(edge)) for edge in expected.edges
    }
    assert result.diameter == nx.diameter(reference)


# (1 + 2 cos(2π/n))/3 is λ of a ring; the contraction is that of the exact polynomial.
@pytest.mark.parametrize(
    ("n", "eigenvalue", "rounds", "accelerated", "plain"),
    [
        (8, 0.8047, 3, 0.320, 0.521),
        (16, 0.9493, 7, 0.302, 0.695),
        (32, 0.9872, 16, 0.257, 0.814),
        (64, 0.9968, 37, 0.198, 0.888),
    ],
)
def test_contraction_on_ring(n, eigenvalue, rounds, accelerated, plain):
    ring = Network.of("ring", n, weights="third")
    assert_allclose(ring.eigenvalue, (1 + 2 * math.cos(2 * math.pi / n)) / 3, rtol=1e-12)
    assert_allclose(ring.eigenvalue, eigenvalue, atol=5e-5)
    assert ring.rounds == rounds
    assert_allclose(ring.contraction(rounds), accelerated, atol=5e-4)
    assert_allclose(ring.contraction(rounds, acceleration=0), plain, atol=5e-4)


def test_contraction_matches_explicit_iteration():
    network = Network.of("path", 9)
    w, rounds, eta = network.matrix.toarray(), 5, network.acceleration
    vectors = np.linalg.eigh(w)[1][:, :-1]
    before, now = vectors, vectors
    for _ in range(rounds):
        before, now = now, (1 + eta) * w @ now - eta * before
    assert_allclose(network.contraction(rounds), np.linalg.norm(now, 2), rtol=1e-9)


def test_amplifying_gossip_warns():
    """An even ring with small self-weights has eigenvalues near −λ."""
    edges = [number for i in range(8) for number in (i, (i + 1) % 8, 0.4999)]
    network = Network.of(graphs.Weighted(edges), 8)
    with pytest.warns(AsgradWarning, match="increases the consensus error"):
        assert network.contraction(2) > 1
    assert Network.of("ring", 8, weights="half").contraction(2) < 1


@pytest.mark.parametrize("weights", ["metropolis", "half", "lazy"])
@pytest.mark.parametrize("name", sorted(catalogue(graphs)))
def test_mixing_matrix_properties(name, weights):
    graph = {"edges": "edges:0/1/1/2/2/3/1/3", "weighted": "weighted:0/1/0.25/1/2/0.5/2/3/0.5"}
    spec, n = graph.get(name, name), 4 if name in graph else 8
    network = Network.of(spec, n, weights=weights)
    w = network.matrix.toarray()
    assert_array_equal(w, w.T)
    assert_allclose(w.sum(axis=1), 1.0, rtol=1e-14)
    assert (w >= 0).all()
    assert_allclose(network.spectrum, np.linalg.eigvalsh(w), atol=1e-12)
    assert_allclose(network.eigenvalue, np.abs(np.linalg.eigvalsh(w - 1 / n)).max(), atol=1e-12)
    if weights != "metropolis" and name != "weighted":
        assert network.spectrum[0] > -1e-12
    slack = Network.of(spec, n, weights=weights, slack=0.3)
    assert_allclose(slack.matrix.toarray(), 0.3 * w + 0.7 * np.eye(n), atol=1e-15)


def test_weight_rules():
    for weights, own in {"third": 1 / 3, "metropolis": 1 / 3, "half": 1 / 2, "lazy": 2 / 3}.items():
        row = Network.of("ring", 5, weights=weights).matrix.toarray()[0]
        assert_allclose(row, [own, (1 - own) / 2, 0, 0, (1 - own) / 2])
    assert_allclose(Network.of("star", 4).matrix.toarray()[0], 1 / 4)


def test_random_regular_degree_and_seed():
    graph = graphs.RandomRegular(3, seed=5)
    edges = graph.pairs(50)
    assert_array_equal(np.bincount(edges.ravel()), 3)
    assert len({tuple(edge) for edge in edges.tolist()}) == 75
    assert_array_equal(edges, graph.pairs(50))
    assert (edges != graphs.RandomRegular(3, seed=6).pairs(50)).any()


def test_explicit_graphs_roundtrip():
    named = nx.Graph([("a", "b"), ("b", "c"), ("c", "d"), ("d", "b")])
    pairs = graphs.Edges([(0, 1), (1, 2), (2, 3), (3, 1)])
    assert_array_equal(Network.of(named, 4).edges, Network.of(pairs, 4).edges)
    assert pairs.label == "edges:edges=0/1/1/2/2/3/3/1"
    assert_array_equal(Network.of([(0, 1), (1, 2), (2, 3), (3, 1)], 4).edges, pairs.pairs(4))
    w = Network.of(pairs, 4, weights="lazy").matrix.toarray()
    own = graphs.Weighted(w)
    assert_allclose(Network.of(own.label, 4).matrix.toarray(), w, atol=1e-15)
    ring = Network.of("ring", 5, slack=0.5)
    assert_allclose(Network.of(ring, 5).matrix.toarray(), ring.matrix.toarray(), atol=1e-15)


def test_float32_matrix_edge_array_and_single_node():
    for w in (
        Network.of("ring", 7).matrix,
        Network.of("ring", 7, weights="half", slack=1.0).matrix,
    ):
        rounded = Network.of(w.toarray().astype(np.float32), 7).matrix
        assert_allclose(rounded.toarray(), w.toarray(), atol=1e-7)
        assert_allclose(rounded.sum(axis=1), 1, atol=1e-15)
    star = Network.of("star", 5)
    assert_array_equal(Network.of(star.edges, 5).weights, star.weights)
    assert Network.of(nx.path_graph(1), 1).edges.size == 0
    assert_array_equal(Network.of(nx.star_graph(4).edges, 5).edges, star.edges)


@pytest.mark.parametrize("kind", [int, str])
@pytest.mark.parametrize("first", [0, 1])
def test_numeric_nodes_are_sorted_numerically(kind, first):
    pairs = [(0, 11), (2, 0), (1, 2), *((i, i + 1) for i in range(2, 11))]
    lines = [f"{one + first} {other + first}" for one, other in pairs]
    result = Network.of(nx.parse_edgelist(lines, nodetype=kind), 12)
    assert_array_equal(result.edges, Network.of(pairs, 12).edges)


def test_named_nodes_are_sorted_alphabetically():
    clinics = nx.path_graph(["west", "north", "south"])
    w = pd.DataFrame([[0.5, 0.5, 0], [0.5, 0, 0.5], [0, 0.5, 0.5]], [*clinics], [*clinics])
    for graph in (clinics, w):
        assert_array_equal(Network.of(graph, 3).edges, [[0, 1], [0, 2]])


def test_networkx_weights_are_refused():
    roads = nx.Graph()
    roads.add_weighted_edges_from([("a", "b", 30), ("b", "c", 12)])
    with pytest.raises(AsgradError, match=r"edge weights.*Pass the mixing matrix"):
        Network.of(roads, 3)
    result = Network.of(nx.Graph(roads.edges()), 3)
    assert_array_equal(result.weights, Network.of("path", 3).weights)


def test_edge_file(tmp_path, error_line):
    path = tmp_path / "graph.txt"
    nx.write_edgelist(nx.star_graph(5), path, data=False)
    result = Network.of(f"edges:{path}", 6)
    assert_array_equal(result.edges, Network.of("star", 6).edges)
    assert graphs.Edges(path).label.startswith(f"edges:edges={path}@")
    assert "No such file" in error_line(lambda: Network.of("edges:nowhere.txt", 3))


def test_changed_edge_file_is_detected(tmp_path, error_line):
    path = tmp_path / "graph.txt"
    path.write_text("0 1\n1 2\n")
    before = gossip.DPSGD(f"edges:{path}")
    assert len(get_network(before, 3).edges) == 2
    path.write_text("0 1\n1 2\n2 0\n")
    assert len(get_network(gossip.DPSGD(f"edges:{path}"), 3).edges) == 3
    assert "no longer match the recorded checksum" in error_line(
        lambda: Network.of(before.graph, 3)
    )


def test_edge_path_with_special_characters_roundtrips(tmp_path, monkeypatch):
    path = tmp_path / "my graph (1), a+b.txt"
    path.write_text("0 1\n1 2\n")
    monkeypatch.chdir(tmp_path)
    method = gossip.DPSGD(graphs.Edges(path.name))
    monkeypatch.chdir("/")
    again = build("gossip", gossip, method.label)
    assert again == method
    assert_array_equal(Network.of(again.graph, 3).edges, [[0, 1], [1, 2]])


@pytest.mark.parametrize(
    "text",
    [
        "\ufeff0 1\r\n1 2\r\n",
        "Source,Target\n0,1\n1,2\n",
        '"from";"to"\n"0";"1"\n"1";"2"\n',
        "% made by hand\n\n0\t1\n1\t2  # the last\n",
        "0 1 {}\n1 2 {}\n",
    ],
)
def test_edge_file_formats(tmp_path, text):
    for encoding in ("utf-8", "utf-16"):
        (tmp_path / "graph.csv").write_bytes(text.encode(encoding))
        assert_array_equal(graphs.Edges(tmp_path / "graph.csv").pairs(3), [[0, 1], [1, 2]])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("0 1\n1 2 0.5\n", "line 2: expected a finite weight > 0 on every edge or on none"),
        ("a b\nb c\n", "line 2: expected a pair of node indices >= 0, got 'b c'."),
        ("0 1\na b\n", "line 2: expected a pair of node indices >= 0, got 'a b'."),
        ("# none\n", "has no edges"),
        ("1 2\n2 4\n", "nodes must be 0 to 2 or 1 to 3, one for each worker, got 1 to 4."),
    ],
)
def test_invalid_edge_file_reports_line(tmp_path, error_line, text, message):
    (tmp_path / "graph.txt").write_text(text)
    assert message in error_line(lambda: Network.of(f"edges:{tmp_path / 'graph.txt'}", 3))


def test_mixing_time_is_upper_bound():
    assert Network.of("complete", 9).mixing_time == 1
    ring = Network.of("ring", 12)
    power = np.linalg.matrix_power(ring.matrix.toarray(), ring.mixing_time)
    assert np.abs(power - 1 / 12).sum(axis=0).max() <= 0.5


def test_eigenvalue_of_large_graphs():
    known = Network.of("random-regular:degree=4", 1000)  # uses the full spectrum
    bulk = (1 + 2 * math.sqrt(3)) / 5  # the limit for large n (Friedman's theorem)
    assert_allclose(known.eigenvalue, bulk, atol=0.01)
    started = time.process_time()
    assert_allclose(Network.of("random-regular:degree=4", 20_000).eigenvalue, bulk, atol=5e-3)
    assert time.process_time() - started < 200  # rules out a dense solver
    slow = Network.of("path", 3000)  # 1 − λ = (2 − 2 cos(π/n))/3 is too small for Lanczos
    assert_allclose(slow.gap, (2 - 2 * math.cos(math.pi / 3000)) / 3, rtol=1e-3)


def test_negative_eigenvalue_can_dominate():
    """An odd ring without self-weights has eigenvalues cos(2πk/n), so λ_n = −cos(π/n)."""
    n = 1201
    swaps = graphs.Weighted([number for i in range(n) for number in (i, (i + 1) % n, 0.5)])
    assert_allclose(Network.of(swaps, n).gap, 1 - math.cos(math.pi / n), rtol=1e-6)


def test_long_path_uses_tridiagonal_solver():
    n = 100_000
    started = time.process_time()
    gap = Network.of("path", n).gap
    assert time.process_time() - started < 60
    assert_allclose(gap, 4 * math.sin(math.pi / (2 * n)) ** 2 / 3, rtol=1e-4)
    edges = [number for i in range(1200) for number in (i, i + 1, (0.01, 0.98)[i % 2])]
    uneven = Network.of(graphs.Weighted(edges), 1201)
    known = np.linalg.eigvalsh(uneven.matrix.toarray())[:-1]
    assert_allclose(uneven.eigenvalue, np.abs(known).max(), rtol=1e-12)


@pytest.mark.parametrize(
    ("graph", "n", "options", "line"),
    [
        ("weighted:0/1/0.9/1/2/0.2", 3, {}, "2 edges of node 1 sum to 1.1. Reduce the weights."),
        ("edges:0/1/2/3", 4, {}, "Edges: the graph must be connected, got 2 components among 4"),
        ("edges:0/1", 3, {}, "Edges: nodes must be 0 to 2, one for each worker, got 0 to 1."),
        ("edges:0/5", 3, {}, "Edges: nodes must be 0 to 2, one for each worker, got 0 to 5."),
        (np.zeros((0, 0)), 3, {}, "weights must be a square matrix"),
        (np.full((3, 3), 1 / 3), 4, {}, "Weighted: nodes must be 0 to 3, one for each worker"),
        ([(0, 1, 2), (1, 2, 3)], 4, {}, "edges must be pairs of nodes, numbered from 0, such as"),
        (nx.DiGraph([(0, 1), (1, 2)]), 3, {}, "must be undirected, got a directed graph"),
        (nx.Graph({"a": "b", "c": []}), 2, {}, "must have a neighbor, but 'c' has none"),
        (np.ones((3, 3)), 3, {}, "row 0 sums to 3. For an adjacency matrix, use networkx"),
        ("hypercube", 6, {}, "the number of nodes must be a power of 2, got 6"),
        ("torus:rows=4", 6, {}, "rows must be a divisor of the number of nodes, 6, got 4."),
        ("random-regular:degree=3", 5, {}, "degree × nodes must be even, got 3"),
        ("ring", 8, {"weights": "thirds"}, "Did you mean 'third'?"),
        ("ring", 8, {"slack": 0}, "slack must be finite and > 0, got 0"),
        ("ring", 8, {"slack": 1.5}, "slack must lie in (0, 1], got 1.5"),
        ("complete", 8, {"weights": "third"}, "the 7 edges of node 0 sum to 2.33"),
        ("rign", 8, {}, "Did you mean 'ring'?"),
        ("ring", 10**14, {}, "Network: 100000000000000 nodes would take 5 PB of memory"),
        (np.array([[0.5, 0.5j], [-0.5j, 0.5]]), 2, {}, "weights must be a square matrix, or i, j,"),
        (np.array([[0.5, 0.5], [0.4, 0.6]]), 2, {}, "symmetric, got 0.5 from node 1 to 0 and 0.4"),
        (np.array([[0.5, 0.4], [0.4, 0.6]]), 2, {}, "doubly stochastic, but row 0 sums to 0.9"),
        (np.array([[0.0, 1.0], [1.0, 0.0]]), 2, {}, "weights must have λ < 1, got 1"),
        (np.eye(3), 3, {}, "must join at least two nodes"),
        (np.array([[1.5, -0.5], [-0.5, 1.5]]), 2, {}, "got -0.5 from node 1 to 0."),
        ("ring", 8, {"slack": 1e-300}, "must be at least 1e-15 for models to mix, got 3.33e-301"),
        (np.array([[1, 1e-16], [1e-16, 1]]), 2, {}, "every edge weight must be at least 1e-15"),
    ],
)
def test_invalid_network_is_rejected(graph, n, options, line, error_line):
    assert line in error_line(lambda: Network.of(graph, n, **options))


def test_single_node_network():
    for name in ("ring", "complete", "path", "star", "torus", "hypercube", "random-regular"):
        alone = Network.of(name, 1)
        assert (alone.eigenvalue, alone.diameter, alone.rounds, alone.mixing_time) == (0, 0, 1, 1)
        assert_array_equal(alone.matrix.toarray(), [[1.0]])


def test_gap_below_rounding_is_rejected(error_line):
    """A path with weights w has 1 − λ = (2 − 2 cos(π/n)) w, here about 10⁻²⁰."""
    slow = Network.of("path", 1000, slack=1e-14)
    assert "λ < 1, got 1 up to rounding" in error_line(lambda: slow.rounds)


def test_contraction_for_many_rounds():
    ring, eta, mu = Network.of("ring", 9), 0.3, (1 + 2 * np.cos(2 * np.pi / 9)) / 3
    before = now = 1.0
    for _ in range(40):
        before, now = now, (1 + eta) * mu * now - eta * before
    assert_allclose(ring.contraction(40, eta), now, rtol=1e-12)
    assert ring.contraction(10**9) == 0


def test_spectrum_ends():
    """A path with weights ⅓ has eigenvalues ⅓ + ⅔ cos(kπ/n); a long one reports the bound −⅓."""
    for n_nodes, least in ((10, 1 / 3 - 2 / 3 * np.cos(np.pi / 10)), (1200, -1 / 3)):
        path = Network.of("path", n_nodes, weights="third")
        assert_allclose(path.ends, [least, 1 / 3 + 2 / 3 * np.cos(np.pi / n_nodes)], rtol=1e-9)
    assert_allclose(Network.of("complete", 1).ends, 0)


@pytest.mark.parametrize("make", [np.ndarray.tolist, pd.DataFrame, np.asfortranarray, csr_array])
def test_matrix_container_types(make):
    for rows in (
        [[0.5, 0.3, 0.2], [0.3, 0.4, 0.3], [0.2, 0.3, 0.5]],
        [[0.9, 0.1], [0.1, 0.9]],
        [[1]],
    ):
        w = np.array(rows, float)
        assert_allclose(Network.of(make(w), len(w)).matrix.toarray(), w, atol=1e-15)


def test_three_pairs_are_parsed_as_edges():
    assert Network.of([(0, 1), (1, 2), (2, 3)], 4).matrix.shape == (4, 4)
