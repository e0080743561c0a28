"""Round complexity and DeTAG's parameters, checked against hand calculations."""

from __future__ import annotations

import math

import numpy as np
import pytest

import asgrad as ag
from asgrad import theory
from asgrad.theory import Constants

pytestmark = pytest.mark.slow

# L F0 = 6, σ² = 4, ζ = 5; ε = ½, B = 2 and n = 4 give the noise 6 · 4/(4 · 2/16) = 48.
CONSTANTS = Constants(smoothness=2, variance=4, heterogeneity=25, f_start=5, f_star=2)
HALF = np.diag([0.5, 0, 0, 0.5]) + 0.5 * (np.eye(4, k=1) + np.eye(4, k=-1))
"""W of a path whose edges weigh ½: λ = cos(π/4)."""


@pytest.mark.parametrize(
    ("protocol", "noise", "graph"),
    [
        ("synchronous", 48, 6 * 3 * 4),  # the path of four has the diameter 3
        ("gossip", 48, 24 / math.sqrt(1 - math.sqrt(0.5))),
        ("asynchronous", 4 * 48, 6 * 3 * 4),
    ],
)
def test_lower_bounds(protocol, noise, graph):
    network = ag.graphs.Network.of(HALF, 4)
    bound = theory.rounds_lower_bound(network, CONSTANTS, 0.5, protocol=protocol, batch=2)
    assert [term.value for term in bound.terms] == pytest.approx([noise, graph])
    assert float(bound) == pytest.approx(noise + graph)


@pytest.mark.parametrize(
    ("method", "graph"),
    [
        # The ring of four with weights ⅓ has the eigenvalues 1, ⅓, ⅓, −⅓, and the diameter 2.
        ("defacto", 24 * 2),
        ("detag", 24 * math.log(5 * 4 / (0.5 * math.sqrt(6))) / math.sqrt(2 / 3)),
        ("d-psgd", 24 * 4 * 5 * 9 / 4),
        ("d2", 24 * 4 * 5 / 9 * 27 / 8),
        ("dsgt", 24 * 4 * 5 / 9 * 27 / 8),
    ],
)
def test_upper_bounds(method, graph):
    network = ag.graphs.Network.of("ring", 4)
    bound = theory.rounds_upper_bound(method, network, CONSTANTS, 0.5, batch=2)
    assert [term.value for term in bound.terms] == pytest.approx([48, graph])


def test_bound_withdrawn_by_errata_is_rejected(error_line):
    """The gossip bound holds only for λ = cos(π/n); the error names the alternative."""
    ring = ag.graphs.Network.of("ring", 4)
    text = error_line(lambda: theory.rounds_lower_bound(ring, CONSTANTS, 0.5, protocol="gossip"))
    assert "cos(π/n) = 0.7071" in text
    assert "got 0.3333; use protocol='synchronous'" in text
    assert "gossip" in error_line(
        lambda: theory.rounds_lower_bound(ring, CONSTANTS, 0.5, protocol="gossips")
    )
    assert "ζ² (heterogeneity)" in error_line(
        lambda: theory.rounds_upper_bound("d2", ring, Constants(1, 1, f_start=1, f_star=0), 0.5)
    )


def test_detag_stepsize_and_rounds():
    """λ = ⅓, so √(1 − λ) = √⅔; with R = 2, ρ = (1 − √⅔)²."""
    method = ag.gossip.DeTAG("ring", rounds=2)
    trace = ag.simulate(method, "fixed", n_workers=4, steps=50)
    symbols = method._symbols(CONSTANTS, 50, trace)
    actual = method.theorems[0].tuned(symbols)
    rho = (1 - math.sqrt(2 / 3)) ** 2
    assert [term.value for term in actual.terms] == pytest.approx(
        [(1 - rho) ** 2 / 64, math.sqrt(3 * 4 * 2 / (2 * 4 * 50))]
    )
    # ½ ln(25 · 100/6)/√⅔ = 3.69: R = 2 is too few for a hundred rounds.
    assert actual.conditions[0].left == pytest.approx(0.5 * math.log(2500 / 6) / math.sqrt(2 / 3))
    assert not actual.holds
    rate = method.theorems[0].bound(symbols)
    assert [term.value for term in rate.terms] == pytest.approx(
        [6 / 50, math.sqrt(6 / 50 * 4 / (4 * 2))]
    )


def test_detag_certificate_uses_paper_theorem():
    """The rate has no constants, so it cannot be violated; R is reported as too small."""
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=4, heterogeneity=1.0, noise=0.1)
    trace = ag.simulate("detag:ring,rounds=2", "fixed", n_workers=4, steps=50)
    derived, rate = theory.certify(trace, problem, 0.02).rates
    assert derived.holds
    constants = theory.estimate_constants(problem)
    a = problem.smoothness * constants.gap / 50
    assert float(rate) == pytest.approx(a + math.sqrt(a * constants.variance / 8))
    assert not rate.holds
    # There is no guarantee for stepsizes above (1 − ρ)²/32 = 0.029 either.
    assert [condition.holds for condition in rate.conditions] == [False, True]
    longer = theory.certify(trace, problem, 0.04).rates[1]
    assert [condition.holds for condition in longer.conditions] == [False, False]
