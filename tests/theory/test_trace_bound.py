"""The bound that is computed from a trace, against exact expectations and dense linear algebra."""

import itertools

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.theory import Constants, certify, expected_error, trace_bound
from asgrad.theory.definiteness import find_nonpositive_direction

UNIT = Constants(smoothness=1, variance=0, heterogeneity=0, f_start=1, f_star=0)
METHODS = [
    "pure",
    "sync",
    "random",
    "pure:wait=2",
    "ringmaster:max_delay=4",
    "malenia",
    "mindflayer:allotted=5,trials=6,success=0.6",
]
RULES = ["", "+koloskova:smoothness=1", "+koloskova:stale=drop"]
TIMES = ["fixed", "linear", "exponential", "pareto:tail=1.2", "stragglers:share=0.5,slowdown=20"]


def make_weights(trace, rule="", stepsize=0.0):
    """Return the dense matrix W, with the factors of Koloskova's rule for L = 1."""
    weights = np.zeros((trace.n_steps, trace.n_steps))
    rows = trace.contributions
    for job, step, weight in zip(rows.job, rows.first_step, rows.weight, strict=True):
        read = trace.jobs.read_step[job]
        if rule and step - read > trace.summary.tau_c:
            weight *= 0 if "drop" in rule else min(1, 1 / (4 * stepsize * (step - read)))
        weights[step, read] += weight
    return weights


def compute_slack(seed):
    """Return the bound over the exact expectation, for a random run on a random quadratic."""
    rng = np.random.default_rng(seed)
    n = int(rng.integers(2, 12))
    rule = str(rng.choice(RULES))
    recipe = str(rng.choice(METHODS)) + rule
    steps = int(rng.choice([1, 5, 40, 200]))
    trace = ag.simulate(recipe, str(rng.choice(TIMES)), n_workers=n, steps=steps, seed=seed)
    smoothness = rng.uniform(0.2, 5)
    curvatures = smoothness * rng.choice([1, 0.3, 0.05], rng.integers(1, 3))
    noise = rng.choice([0, 0.3, 5, 100])
    problem = ag.problems.Quadratic(curvatures, n_workers=n, noise=noise, seed=seed)
    constants = ag.theory.estimate_constants(problem, n_samples=2).replace(smoothness=smoothness)
    stepsize = 2 ** rng.uniform(-4, 1.5) / (n * smoothness)
    squares = expected_error(trace, problem, stepsize).squared_gradient_norm[:-1, 0]
    exact = np.average(squares, weights=make_weights(trace, rule, stepsize).sum(axis=1))
    return trace_bound(trace, constants, stepsize).value / exact


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(80), marks=pytest.mark.slow),
        pytest.param(range(1000, 2000), marks=pytest.mark.soak),
    ],
)
def test_bound_exceeds_the_exact_expectation_and_can_be_tight(seeds):
    slacks = np.array([compute_slack(seed) for seed in seeds])
    print(f"{np.isfinite(slacks).sum()} finite bounds, smallest slack {slacks.min():.4f}")
    assert 1 <= slacks.min() < 1.1
    assert np.isfinite(slacks).mean() > 0.8


@pytest.mark.parametrize("noise", [0.0, 0.5, 3.0])
@pytest.mark.parametrize("stepsize", [0.1, 0.35])
def test_bound_holds_on_a_nonconvex_function(noise, stepsize):
    """f = 1 − cos x, with the exact expectation over all sequences of noise ±σ."""
    trace = ag.simulate("pure", "fixed:1/1/3", n_workers=3, steps=12)
    reads = make_weights(trace).argmax(axis=1)
    signs = np.array(list(itertools.product([-1, 1], repeat=12))).T
    for start in (0.0, 0.3, 1.5, 2.8):
        models = [np.full(2**12, start)]
        for read, sign in zip(reads, signs, strict=True):
            models.append(models[-1] - stepsize * (np.sin(models[read]) + noise * sign))
        constants = UNIT.replace(f_start=1 - np.cos(start), variance=noise**2)
        bound = trace_bound(trace, constants, stepsize).value
        assert np.mean(np.sin(models[:-1]) ** 2) <= bound < np.inf


@pytest.mark.parametrize("stepsize", [1e-12, 0.3, 1.9])
def test_without_delays_it_is_the_classical_bound(stepsize):
    trace = ag.simulate("sync", "fixed", n_workers=4, steps=100)
    classical = (2 / (stepsize * 100) + stepsize * 3 / 4) / (2 - stepsize)
    assert 1 <= trace_bound(trace, UNIT.replace(variance=3), stepsize).value / classical < 1.02


@pytest.mark.parametrize(("rule", "variance"), [("", 0), ("", 2), (RULES[1], 0.1)])
def test_search_finds_the_bound_of_dense_eigenvalues(rule, variance):
    trace = ag.simulate(f"pure{rule}", "exponential", n_workers=6, steps=90)
    h = 0.12
    w = make_weights(trace, rule, h)
    s = w.sum(axis=1)
    d = np.diff(np.eye(90), axis=0)
    bounds = []
    for m in np.geomspace(0.1, 1 / h, 200):
        q = (w + w.T) / 2 - (0.5 + m) * h * w.T @ w + m / h * d.T @ d
        c = np.linalg.eigvalsh(q / np.sqrt(np.outer(s, s)))[0]
        if c > 0:
            bounds.append((1 / h + (0.5 + m) * h * variance * np.sum(w**2)) / (c * s.sum()))
    assert 0.995 < trace_bound(trace, UNIT.replace(variance=variance), h).value / min(bounds) < 1.02


@pytest.mark.parametrize(("size", "density"), [(1, 1), (64, 0.1), (65, 0.02), (400, 0.01)])
def test_definiteness_changes_at_the_smallest_eigenvalue(size, density):
    rng = np.random.default_rng(size)
    matrix = rng.normal(size=(size, size)) * (rng.random((size, size)) < density)
    matrix = matrix + matrix.T
    matrix -= np.linalg.eigvalsh(matrix)[0] * np.eye(size)
    assert find_nonpositive_direction(sparse.csr_array(matrix + 1e-8 * np.eye(size))) is None
    for shift in (1e-8, 1.0):
        indefinite = matrix - shift * np.eye(size)
        direction = find_nonpositive_direction(sparse.csr_array(indefinite))
        assert direction @ indefinite @ direction < 0


@pytest.mark.parametrize(
    ("stepsize", "heterogeneity"), [(0.5, 0), (1e200, 0), (0.5, 1), (1e200, 1)]
)
def test_no_bound_for_an_unstable_stepsize(stepsize, heterogeneity):
    trace = ag.simulate("pure", "fixed", n_workers=10, steps=100)
    bound = trace_bound(trace, UNIT.replace(heterogeneity=heterogeneity), stepsize)
    assert bound.value == np.inf
    assert not bound.holds
    assert not bound.needs_iid_data


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recipe", "reason"),
    [
        ("ace+koloskova", "used once, or else a constant stepsize"),
        ("local-sgd", "one gradient per job"),
        ("d-psgd", "single model"),
        ("pure+heavy-ball", "plain SGD"),
        ("pure+sgd:weight_decay=0.1", "plain SGD"),
        ("pure+cosine", "plain SGD"),
        ("pure+top-k:k=1", "plain SGD"),
    ],
)
@pytest.mark.parametrize("heterogeneity", [0, 1])
def test_other_steps_are_rejected(recipe, reason, heterogeneity):
    constants = UNIT.replace(heterogeneity=heterogeneity)
    with pytest.raises(ag.AsgradError, match=f"trace_bound: .*{reason}"):
        trace_bound(ag.simulate(recipe, "linear", n_workers=3, steps=20), constants, 0.01)


@pytest.mark.slow
def test_certificate_has_the_bound_unless_the_run_is_large():
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=10)
    trace = ag.simulate("pure", "stragglers:slowdown=30", n_workers=10, steps=400)
    certificate = certify(trace, problem, 0.1, along=False)
    assert certificate.best is certificate.trace_bound
    assert certificate.measured < certificate.best.value < certificate.initial
    long = ag.simulate("pure", "fixed", n_workers=10, steps=50_001)
    certificate = certify(long, problem, 0.1, along=False)
    assert certificate.trace_bound is None
    assert "skipped beyond 50,000 steps" in str(certificate)
    long = ag.simulate("pure+accumulation:n=2", "fixed", n_workers=10, steps=50_001)
    assert "skipped beyond" not in str(certify(long, problem, 0.01, along=False))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:certify. the bounds are heuristics")
def test_certificate_omits_the_bound_for_reshuffled_samples():
    problem = ag.problems.LeastSquares(
        np.eye(4), np.arange(4.0), n_workers=2, split="shared", batch=1, reshuffle=True
    )
    trace = ag.simulate("pure", "fixed", n_workers=2, steps=10)
    assert "independent minibatches" in str(certify(trace, problem, 0.1, along=False))


@pytest.mark.slow
@pytest.mark.parametrize("method", ["pure", "random", "shuffled"])
def test_on_non_iid_data_the_first_theorem_holds_at_its_own_stepsize(method):
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=6, heterogeneity=1.0)
    trace = ag.simulate(method, "linear", n_workers=6, steps=100)
    first = certify(trace, problem, 0.2, along=False).rates[0]
    assert not first.holds
    again = certify(trace, problem, first.own_stepsize, along=False).rates
    assert next(rate for rate in again if rate.theorem == first.theorem).holds
