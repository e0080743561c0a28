"""Theorems for decentralized methods, checked by hand and on random runs."""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import replace
from itertools import cycle
from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
from asgrad import theory
from asgrad.methods.gossip import ad_psgd
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.theorems import Delays
from asgrad.theory import Constants
from asgrad.theory.certify import theoretical_stepsize
from support import gossip_reference

pytestmark = pytest.mark.slow

# L, σ², ζ², F0 = 2, 4, 25, 3.
CONSTANTS = Constants(smoothness=2, variance=4, heterogeneity=25, f_start=5, f_star=2)


def test_d_psgd_rate():
    """λ = ⅓: 2Lγ ≤ ⅔, and with γ = ⅛, T = 50, n = 4 the four terms; L, σ², ζ², F0 = 2, 4, 25, 3."""
    trace = ag.simulate("d-psgd:ring", "fixed", n_workers=4, steps=50)
    rate = ag.gossip.DPSGD("ring").rate(CONSTANTS, 50, trace, 0.125)
    expected = [6 / (50 / 8), 0.25 * 4 / 4, 2 / 16 * 4 * 3 / 2, 4 / 16 * 25 * 9 / 4]
    assert [term.value for term in rate.terms] == pytest.approx(expected)
    assert rate.holds
    assert not ag.gossip.DPSGD("ring").rate(CONSTANTS, 50, trace, 0.17).holds


@pytest.mark.parametrize(
    ("method", "numbers"),
    [
        # Besides 1, the ring of four has eigenvalues ⅓ and −⅓; with weights "half", ½ and 0.
        (ag.gossip.DSGT("ring"), (9 / 2, 81 / 16, 405 / 256)),  # (2/3)² is less than 1 − 1/9
        (ag.gossip.DSGT("ring", atc=True), (3 / 2, 9 / 16, 45 / 256)),
        (ag.gossip.DSGT("ring", weights="half"), (8 / 3, 2, 80 / 27)),
        (ag.gossip.D2("ring"), (2, 2 / 5, 3 / 5)),
        (ag.gossip.DSGT("complete"), (2, 2, 1)),
        (ag.gossip.D2("complete", weights="metropolis"), (1, 0, 0)),
        # With η = ½, a round maps μ to (1 + η) μ − η: ¼ and −½.
        (ag.gossip.DeTAG("ring", weights="half", rounds=1, acceleration=0.5), (4, 8 / 3, 20 / 27)),
    ],
    ids=lambda item: getattr(item, "label", ""),
)
def test_consensus_coefficients_match_hand_calculation(method, numbers):
    symbols = method.symbols(4)
    assert [symbols[name] for name in "ANZ"] == pytest.approx(numbers)


@pytest.mark.parametrize(
    ("method", "twin"),
    [
        (ag.gossip.DSGT(), gossip_reference.dsgt),
        (ag.gossip.DSGT(atc=True), gossip_reference.dsgt_atc),
        (ag.gossip.D2(), gossip_reference.d2),
        (ag.gossip.DeTAG(rounds=1, acceleration=0), gossip_reference.detag(1, 0.0)),
        (
            ag.gossip.DeTAG(rounds=3, acceleration=0.05, gossiped=False),
            gossip_reference.detag(3, 0.05, gossiped=False),
        ),
    ],
    ids=lambda item: getattr(item, "label", ""),
)
@pytest.mark.parametrize("mu", [-0.9, -0.3, -0.1, 0.05, 0.5, 0.9])
def test_consensus_coefficients_match_impulse_response(method, twin, mu):
    """One of two workers gets a single gradient. N and Z are sums of the response, and A bounds the
    gain at every frequency.
    """
    w = 0.5 * np.array([[1 + mu, 1 - mu], [1 - mu, 1 + mu]])
    symbols = replace(method, graph=w).symbols(2)
    if twin is gossip_reference.d2 and mu < -1 / 3:
        assert symbols["A"] == np.inf
        return
    once = np.array([[1.0], [0.0]])
    rounds = getattr(method, "rounds", 1)
    models = twin(w, np.zeros((2, 1)), lambda x, k: once * (k < rounds), 1.0, 600)
    answer = np.diff(models, axis=1).ravel()
    step_response = np.cumsum(answer)
    assert symbols["N"] == pytest.approx(np.square(answer).sum())
    assert symbols["Z"] == pytest.approx(np.square(step_response).sum())
    assert np.abs(np.fft.fft(answer)).max() <= symbols["A"] * (1 + 1e-9)
    assert np.abs(np.fft.fft(step_response)).max() <= symbols["A"] ** 2 * (1 + 1e-9)


def test_dsgt_rate():
    """A, N, Z = 8/3, 2, 80/27; γ = 1/16: Lγ = ⅛, ALγ = ⅓; T = 50, n = 4, σ², ζ², F0 = 4, 25, 3."""
    method = ag.gossip.DSGT("ring", weights="half")
    trace = ag.simulate(method, "fixed", n_workers=4, steps=50)
    rate = method.rate(CONSTANTS, 50, trace, 1 / 16)
    apart = (1 + 14 / 3) / 64
    expected = [6 * 16 / 50, 1 / 8, 4 / 27, apart * 2 * 4, apart * 80 / 27 * 25 / 50]
    assert [term.value for term in rate.terms] == pytest.approx(expected)
    assert rate.holds
    assert method.rate(CONSTANTS, 50, trace, 3 / 32).holds  # 2ALγ = 1
    assert not method.rate(CONSTANTS, 50, trace, 0.094).holds
    noiseless = CONSTANTS.replace(variance=0, heterogeneity=0)
    assert float(method.theory_stepsize(noiseless, 50, trace)) == pytest.approx(3 / 32)


def test_detag_rate():
    """One round without acceleration is one of DSGT, atc: A, N, Z = 2, 8/27, 20/27; R = 1.

    γ = 1/8: Lγ = ¼, ALγ = ½.
    """
    method = ag.gossip.DeTAG("ring", weights="half", rounds=1, acceleration=0)
    trace = ag.simulate(method, "fixed", n_workers=4, steps=50)
    rate = method.rate(CONSTANTS, 50, trace, 1 / 8)
    terms = [48 / 50 * 5 / 4, 5 / 16, 1 / 2, 8 / 16 * 32 / 27, 8 / 16 * 20 / 27 * 25 / 50]
    assert [term.value for term in rate.terms] == pytest.approx(terms)
    assert rate.holds
    assert not method.rate(CONSTANTS, 50, trace, 0.126).holds
    assert method.rate(CONSTANTS, 50, trace, 0.126).theorem.up_to_constants is False


def test_detag_rate_with_momentum():
    """A, N, Z as above; β = ½: 3A < 12. γ = 1/48: η = 1/24, Lη = 1/12, ALη = 1/6; σ²/n = 1."""
    method = ag.gossip.DeTAG("ring", weights="half", rounds=1, acceleration=0, momentum=0.5)
    trace = ag.simulate(method, "fixed", n_workers=4, steps=50)
    rate = method.rate(CONSTANTS, 50, trace, 1 / 48)
    apart = (1 + 14 / 6) / 144
    terms = [6 * 24 / 50, 1 / 12, 4 / 216, 4 / 144 * 4 / 3, apart * 32 / 27, apart * 20 / 27 / 2]
    assert [term.value for term in rate.terms] == pytest.approx(terms)
    assert rate.holds
    assert not method.rate(CONSTANTS, 50, trace, 0.021).holds
    noiseless = CONSTANTS.replace(variance=0, heterogeneity=0)
    assert float(method.theory_stepsize(noiseless, 50, trace)) == pytest.approx(1 / 48)


def test_local_gossip_rate():
    """λ = ⅓, H = 2: c = 1, A = 2, N = ½ + ¼, Z = 2 + ½. γ = 1/16: Lγ = ⅛, ALγ = ¼; T = 50."""
    method = ag.gossip.LocalGossip("ring", every=2)
    trace = ag.simulate(method, "fixed", n_workers=4, steps=50)
    rate = method.rate(CONSTANTS, 50, trace, 1 / 16)
    apart = np.sqrt(5 / 2 * 25)
    expected = [6 * 16 / 50, 1 / 8, 3 / 32, apart * (apart + 2 * np.sqrt(3 / 4) * 2) / 32]
    assert [term.value for term in rate.terms] == pytest.approx(expected)
    assert rate.holds
    assert not method.rate(CONSTANTS, 50, trace, 0.0626).holds


@pytest.mark.parametrize(("mu", "every"), [(-0.6, 1), (0.0, 3), (0.6, 1), (0.6, 2)])
def test_local_gossip_impulse_response(mu, every):
    """One of two workers gets a gradient in a single round; each column is one such run."""
    w = 0.5 * np.array([[1 + mu, 1 - mu], [1 - mu, 1 + mu]])
    symbols = ag.gossip.LocalGossip(w, every=every).symbols(2)
    n_steps, once = 40 * every, np.array([[1.0], [0.0]])

    def answer(step: int) -> np.ndarray:
        run = gossip_reference.local(every)(
            w, np.zeros((2, 1)), lambda x, k: once * (k == step), 1.0, n_steps
        )
        return np.diff(run, axis=1).ravel()[:-1]

    answers = np.stack([answer(step) for step in range(n_steps)], axis=1)
    late = answers[-every:]  # a whole period, long after the first
    assert np.square(late).sum(axis=1).mean() == pytest.approx(symbols["N"])
    assert np.linalg.norm(answers, 2) <= symbols["A"] * (1 + 1e-9)
    same_sign = np.abs(late).sum(axis=1)
    assert np.square(same_sign).mean() == pytest.approx(symbols["Z"])


def test_choco_consensus_coefficients():
    """μ = ½ and 0, δ = ½: a = ¼ and ½, ρ = ¼, α = ½, s = 4/3. With c = ¼, κ = ½/(1 − ½ · 5/3)."""
    method = ag.gossip.Choco("ring", weights="half", share=0.5)
    plain = method.symbols(4)
    assert [plain[name] for name in "ANZ"] == pytest.approx([4, 16 / 7, 16])
    coded = method.with_encoder_error(ag.encoders.TopK(k=3), 4).symbols(4)
    noise = (np.sqrt(16 / 7) + 3 * np.sqrt(4 / 3)) ** 2
    assert [coded[name] for name in "ANZ"] == pytest.approx([8, noise, 64])
    assert method.symbols(4) == plain
    assert method.with_encoder_error(ag.encoders.TopK(k=1), 4).symbols(4)["A"] == np.inf


@pytest.mark.parametrize("error", [0.2, 0.5, 0.9])
def test_choco_bound_holds_for_any_compression(error):
    """Messages have relative error √c in any direction; f_i = 1 − cos x + b_i x, Σ b_i = 0."""
    rng = np.random.default_rng(7)
    encoder = SimpleNamespace(contraction=lambda dim: error**2, variance=lambda dim: np.nan)
    for _ in range(12):
        n, steps = int(rng.integers(2, 7)), int(rng.choice([3, 30, 100]))
        w, apart, x0 = random_graph(rng, n), rng.normal(size=(n, 1)), rng.choice([0.1, 2.0])
        apart -= apart.mean()
        share = 0.9 * (1 - error) / (1 + error)  # a <= 2 share
        method = ag.gossip.Choco(w, share=share).with_encoder_error(encoder, 1)
        differ = float(np.square(apart).mean())
        known = Constants(1, 0, differ, f_start=1 - np.cos(x0), f_star=0)
        stepsize = 1 / (4 * method.symbols(n)["A"])
        rate = method.rate(known, steps, Delays(n, 0, n), stepsize)
        assert rate.holds
        signs = rng.choice([[1, 1], [-1, -1], [1, -1]])
        turns = cycle(np.repeat(signs, n))
        reference = gossip_reference.choco(
            share, lambda v, turns=turns: (1 - error * next(turns)) * v
        )
        start = np.full((n, 1), x0)
        models = reference(w, start, lambda x, k, apart=apart: np.sin(x) + apart, stepsize, steps)
        assert np.square(np.sin(np.mean(models[:-1], axis=1))).mean() <= float(rate)


@pytest.mark.parametrize(("steps", "at_once"), [(40, 40), (900, 300)])
def test_pairwise_coefficients_match_impulse_response(steps, at_once, monkeypatch):
    """A and N from single-step impulses through the trace's pairs. The longer run keeps only a
    window of steps; older ones are fully mixed.
    """
    monkeypatch.setattr(ad_psgd, "_MAX_COEFFICIENTS", 3 * at_once)
    trace = ag.simulate("ad-psgd:path", "linear", n_workers=3, steps=steps, seed=2)
    jobs, mixings = trace.jobs, trace.mixings
    pairs = dict(zip(mixings.first_step, zip(*mixings[:2], strict=True), strict=True))
    actual, models = np.zeros((steps, steps)), [np.zeros((3, steps))]  # one column per run
    for step, job in enumerate(trace.contributions.job):
        x, worker = models[-1].copy(), jobs.worker[job]
        actual[step] = models[jobs.read_step[job]][worker] - x.mean(axis=0)
        if step in pairs:
            x[list(pairs[step])] = x[list(pairs[step])].mean(axis=0)
        x[worker, step] += 1
        models.append(x)
    symbols = ag.gossip.ADPSGD("path").run_symbols(trace)
    means = np.square(actual).sum(axis=1).cumsum() / np.arange(1, steps + 1)
    assert symbols["N"] == pytest.approx(means.max())
    sums = np.abs(actual).sum(axis=1).max(), np.abs(actual).sum(axis=0).max()
    assert symbols["A"] == pytest.approx(np.sqrt(np.prod(sums)))
    assert np.linalg.norm(actual, 2) <= symbols["A"]
    assert symbols["T_0"] == steps


def test_theorem_covers_prefix_of_slowly_mixing_run(monkeypatch):
    """A window of ten steps is too short for the first step to mix."""
    monkeypatch.setattr(ad_psgd, "_MAX_COEFFICIENTS", 3 * 10)
    trace = ag.simulate("ad-psgd:path", "linear", n_workers=3, steps=40, seed=2)
    assert ag.gossip.ADPSGD("path").run_symbols(trace)["T_0"] == 10


def test_pairwise_coefficients_ignore_absent_workers(error_line):
    trace = ag.simulate("ad-psgd", "linear", n_workers=3, steps=10)
    wrong = replace(trace, jobs=trace.jobs._replace(worker=trace.jobs.worker - 1))
    assert "worker must lie in" in error_line(lambda: ag.gossip.ADPSGD().run_symbols(wrong))


def test_ad_psgd_rate(error_line):
    """Two workers in turns, both of whose gradients were taken at x_0: c is 0, then −½.

    A² = ½ · ½, N = ⅛. γ = ½: Lγ = 1, ½ + 2/4 ≤ 1; T = n = 2.
    """
    method = ag.gossip.ADPSGD("complete")
    trace = ag.simulate(method, ag.times.Fixed((1.0, 1.5)), n_workers=2, steps=2)
    assert trace.jobs.read_step[trace.contributions.job].tolist() == [0, 0]
    rate = method.rate(CONSTANTS, 2, trace, 0.5)
    expected = [2 * 2 * 3, 4 / 2, 2 * 4 / 8, 2 * 5 * (5 + 2 * np.sqrt(1 / 8) * 2)]
    assert [term.value for term in rate.terms] == pytest.approx(expected)
    assert rate.holds
    assert not method.rate(CONSTANTS, 2, trace, 0.51).holds
    assert not method.rate(CONSTANTS, 3, trace, 0.5).holds  # the run has no third step
    assert "got a Summary; pass the trace" in error_line(
        lambda: method.rate(CONSTANTS, 2, trace.summary)
    )


def test_unknown_spectrum_leaves_only_paper_theorem():
    """The spectrum of a large graph is not computed."""
    edges = [(i, i + 1) for i in range(1100)]
    method = ag.gossip.DeTAG(edges, rounds=2)
    trace = ag.simulate("d-psgd:ring", "fixed", n_workers=4, steps=1)
    run = replace(trace.summary, worker_delays=np.zeros(1101))
    derived, paper = method.rates(CONSTANTS, 50, run)[::-1]
    assert not derived.holds
    assert paper.theorem is method.theorems[0]


METHODS = [
    "d-psgd", "dsgt", "dsgt:atc=true", "d2", "detag", "detag-star", "detag:rounds=2,acceleration=0",
    "detag:rounds=1,gossiped=false", "detag:rounds=2,momentum=0.6", "local-gossip:every=4",
    "choco", "choco:share=0.05+top-k:k=1", "choco:share=0.1+natural", "ad-psgd",
]  # fmt: skip


def random_graph(rng: np.random.Generator, n_workers: int) -> np.ndarray:
    """Return a random mixing matrix: a mean of a cycle, a permutation and the identity."""
    identity = np.eye(n_workers)
    cycle, others = np.roll(identity, 1, axis=0), identity[rng.permutation(n_workers)]
    self_weight, cycle_weight, random_weight = 0.02 + 0.94 * rng.dirichlet([0.5, 1, 1])
    return (
        self_weight * identity
        + cycle_weight * (cycle + cycle.T) / 2
        + random_weight * (others + others.T) / 2
    )


def random_case(seed: int) -> tuple[ag.Trace, ag.Problem]:
    """Return a run of some method on a random graph; its workers' f_i may be curved differently."""
    rng = np.random.default_rng(seed)
    n_workers, dim = int(rng.integers(2, 9)), int(rng.integers(1, 4))
    text = METHODS[seed % len(METHODS)]
    slack = rng.choice([0.5, 0.05] if text.startswith(("d2", "detag")) else [1.0, 0.3, 0.05])
    in_pairs = text == "ad-psgd"
    recipe, slack = parse_recipe("", text), 1.0 if in_pairs else float(slack)
    method = replace(recipe.method, graph=random_graph(rng, n_workers), slack=slack)
    recipe, times = replace(recipe, method=method), "linear" if in_pairs else "fixed"
    if rng.random() < 0.5:
        spectrum = rng.choice([1.0, 0.3, 0.01], size=dim)
        options = {"heterogeneity": rng.choice([0, 3]), "noise": rng.choice([0, 0.3, 3])}
        problem = ag.problems.Quadratic(
            spectrum, n_workers=n_workers, x0="normal", seed=seed, **options
        )
    else:
        rows = rng.normal(size=(n_workers, dim)) * rng.choice([1, 0.1, 3], size=(n_workers, 1))
        targets, owners = 3 * rng.normal(size=n_workers), np.arange(n_workers)
        problem = ag.problems.LeastSquares(rows, targets, n_workers=n_workers, split=owners)
    steps = int(rng.choice([1, 3, 20, 100, 300]))
    return ag.simulate(recipe, times, n_workers=n_workers, steps=steps, seed=seed), problem


def check_bounds(seeds: range) -> dict[str, float]:
    """Assert that no random run violates its bound; return each method's smallest slack."""
    least: dict[str, float] = defaultdict(lambda: np.inf)
    for seed in seeds:
        trace, problem = random_case(seed)
        constants = theory.estimate_constants(problem)
        exact = constants.replace(variance=0, heterogeneity=0)
        largest = theoretical_stepsize(trace, exact, problem.dim)
        noises = range(12) if constants.variance else None
        for share in (1.0, 0.2):
            certificate = theory.certify(
                trace, problem, share * largest, constants=constants, seeds=noises
            )
            assert not certificate.violated, (seed, share, str(certificate))
            (derived,) = (
                rate
                for rate in certificate.rates
                if re.search("gossip|decentralized|tracking", rate.theorem.source)
            )
            if constants.unmet:  # least squares has no finite ζ², but these runs stay below it
                assert derived.is_heuristic, (seed, share, str(certificate))
                assert derived.theorem.up_to_constants or certificate.slack(derived) > 1 - 1e-9
            else:
                assert derived.holds, (seed, share, str(certificate))
            name = METHODS[seed % len(METHODS)]
            least[name] = min(least[name], certificate.slack(derived))
    return dict(least)


def test_bounds_hold_on_random_runs():
    assert check_bounds(range(len(METHODS))).keys() == set(METHODS)


@pytest.mark.soak
@pytest.mark.parametrize("first", range(1000, 3000, 100))
def test_bounds_hold_in_long_search(first):
    slacks = check_bounds(range(first, first + 100))
    assert slacks.keys() == set(METHODS)
    for name, slack in slacks.items():
        print(f"{slack:8.3f} {name}")


def test_outages_exclude_theorems_of_fault_tolerant_methods():
    """d-psgd continues without the worker; dsgt waits, so its iterates are unaffected."""
    times = "fixed+outages:uptime=10,downtime=5"
    problem = ag.problems.Quadratic([1.0, 2.0], n_workers=4)
    for text, silent in (("d-psgd:ring", True), ("dsgt:ring", False)):
        trace = ag.simulate(text, times, n_workers=4, steps=50)
        assert trace.absences.worker.size
        certificate = theory.certify(trace, problem, 0.01)
        assert any("no outages" in reason for reason in certificate.left_out) == silent
        assert bool(certificate.rates) != silent
