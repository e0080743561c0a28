"""The mixing time of a run, against powers and products of matrices."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.theory import mixing_time

pytestmark = pytest.mark.slow


def far(product):
    """Return the largest distance of any column from the uniform distribution."""
    return np.abs(product - 1 / len(product)).sum(axis=0).max()


def ring(n):
    """Return W of a ring with weights ⅓."""
    one = np.eye(n)
    return (one + np.roll(one, 1, axis=0) + np.roll(one, -1, axis=0)) / 3


@pytest.mark.parametrize("n", [4, 8, 16])
def test_ring(n):
    """It equals the graph's mixing time, multiplied by the number of local steps."""
    expected = next(t for t in range(1, 999) if far(np.linalg.matrix_power(ring(n), t)) <= 0.5)
    trace = ag.simulate("d-psgd:ring", "fixed", n_workers=n, steps=200)
    assert mixing_time(trace) == expected
    assert expected <= ag.graphs.Network.of("ring", n).mixing_time
    rare = ag.simulate("local-gossip:ring,every=3", "fixed", n_workers=n, steps=199)
    assert mixing_time(rare) == 3 * expected


def test_pairwise_averaging():
    """Checks every start of a short run against the product of its matrices."""
    trace = ag.simulate("ad-psgd:ring", "exponential", n_workers=4, steps=120, seed=1)
    rows, durations = trace.mixings, []
    for start in range(trace.n_steps):
        product = np.eye(4)
        for step in range(start, trace.n_steps):
            for row in np.flatnonzero(rows.first_step == step):
                pair = [rows.worker[row], rows.other[row]]
                product[pair] = product[pair].mean(axis=0)
            if far(product) <= 0.5:
                durations.append(step + 1 - start)
                break
    assert mixing_time(trace) == max(durations)


def test_accelerated_gossip_and_parameter_server():
    """Two rounds of a phase make (1 + η) W² − η I of W, with z₋₁ = z₀ so W¹ has its η too."""
    eta, mix = 0.2, ring(8)
    first = (1 + eta) * mix - eta * np.eye(8)
    phase = (1 + eta) * mix @ first - eta * np.eye(8)
    expected = next(t for t in range(1, 99) if far(np.linalg.matrix_power(phase, t)) <= 0.5)
    method = ag.gossip.DeTAG("ring", rounds=2, acceleration=eta)
    assert mixing_time(ag.simulate(method, "fixed", n_workers=8, steps=50)) == expected
    assert mixing_time(ag.simulate("sync", "fixed", n_workers=8, steps=50)) == 1
    assert mixing_time(ag.simulate("pure", "fixed", n_workers=8, steps=50)) == 8


def test_partial_consensus_steps(error_line):
    """CHOCO maps X to X + δ (W − I) X; with compression t_mix is undefined."""
    part = 0.7 * np.eye(8) + 0.3 * ring(8)
    expected = next(t for t in range(1, 99) if far(np.linalg.matrix_power(part, t)) <= 0.5)
    trace = ag.simulate("choco:share=0.3", "fixed", n_workers=8, steps=60)
    assert mixing_time(trace) == expected
    codes = ag.simulate("choco:share=0.3+top-k", "fixed", n_workers=8, steps=60)
    assert "must exchange uncompressed models" in error_line(lambda: mixing_time(codes))


def test_unmixed_run_has_infinite_mixing_time(error_line):
    short = ag.simulate("d-psgd:ring", "fixed", n_workers=16, steps=2)
    assert mixing_time(short) == np.inf
    assert "trace" in error_line(lambda: mixing_time("trace"))
    problem = ag.problems.Quadratic([1.0], n_workers=16, x0="normal")
    pairs = ag.simulate("ad-psgd:ring", "fixed", n_workers=16, steps=3)
    assert "no bound: t_mix" in str(ag.theory.consistency(pairs, problem, 0.1))


@pytest.mark.parametrize("text", ["d-psgd:ring", "local-gossip:ring,every=3", "ad-psgd:ring"])
@pytest.mark.parametrize("n", [2, 5])
def test_consensus_error_is_within_mixing_bound(text, n):
    """B <= 2 M t_mix, in the mean square over the workers, M by the gradients themselves."""
    problem = ag.problems.Quadratic([0.2, 1.0], n_workers=n, heterogeneity=3.0, x0="normal")
    trace = ag.simulate(text, "exponential", n_workers=n, steps=150, seed=n)
    measured = ag.theory.consistency(trace, problem, 0.05)
    limit = 2 * measured.gradient * mixing_time(trace)
    assert 0.01 * limit < measured.typical <= min(limit, measured.mixed)
    assert measured.mixed == limit or "ad-psgd" not in text


def test_two_workers_differ_by_half_a_gradient():
    """f_i = (x ∓ 3)²/2: one worker moves by 3γ, both average, then the other moves."""
    problem = ag.problems.LeastSquares(
        np.ones((2, 1)), [3.0, -3.0], n_workers=2, split="contiguous"
    )
    trace = ag.simulate("ad-psgd", "fixed", n_workers=2, steps=2)
    measured = ag.theory.consistency(trace, problem, 0.5)
    assert measured.mixing_time == 1
    assert measured.gradient == pytest.approx(3)
    assert measured.bound == pytest.approx(6)
    assert measured.measured == pytest.approx(1.5)
    assert str(measured).startswith(
        "elastic consistency B = 1.5 (the largest distance of models from"
    )
