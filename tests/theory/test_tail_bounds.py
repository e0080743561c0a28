"""The convex bounds for compression and momentum, against plain loops and on random runs."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.methods.theorems.theorem import GRADIENT, TAIL
from asgrad.theory import certify, estimate_constants
from asgrad.theory.conclusion import assess_theorems
from asgrad.theory.tail_bounds import CONVEX_THEOREM, NO_FEEDBACK_THEOREM

pytestmark = pytest.mark.slow
PROBLEM = ag.problems.Quadratic([0.5, 0.7, 1.0, 2.0], n_workers=2)
METHODS = ["pure", "random", "sync", "buffered:size=3", "pure:wait=2", "assm", "ringmaster:2"]
TIMES = ["fixed", "linear", "exponential:sqrt", "pareto:scale=linear", "stragglers"]
THREAD_PARTS = [
    "top-k:k={k},feedback=true",
    "rand-k:k={k},feedback=true",
    "private-momentum:0.5",
    "drops:share=0.2,feedback=true",
]
PARTS = [
    "top-k:k={k}",
    "top-k:k={k},feedback=true+heavy-ball:0.5",
    *THREAD_PARTS,
    "rand-k:k={k},unbiased=false",
    "nesterov:0.9",
]


def simulate(recipe, steps=41):
    return ag.simulate(recipe, "linear", n_workers=2, steps=steps)


def get_bound(certificate, theorem):
    (bound,) = (bound for bound in certificate.tail_bounds if bound.theorem is theorem)
    return bound


@pytest.mark.parametrize("momentum", [0.0, 0.5])
def test_convex_bound_matches_numpy_loop(momentum):
    trace = simulate("pure+top-k:k=1,feedback=true" + f"+heavy-ball:{momentum}" * bool(momentum))
    matrix, b, effective = PROBLEM.matrix, PROBLEM.vectors[0], 0.02 / (1 - momentum)
    models, virtual, velocity, residuals = [np.zeros(4)], np.zeros(4), 0.0, np.zeros((2, 4))
    arrivals, squares = ag.theory.arrivals(trace), []
    for t, (worker, read) in enumerate(zip(arrivals.worker, arrivals.read_step, strict=True)):
        square = max(np.sum((virtual - models[s]) ** 2) for s in (read, t))
        squares.append(np.exp(-0.5 * effective * max(19 - t, 0)) * square)
        gradient = matrix @ models[read] - b
        total = residuals[worker] + gradient
        message = np.where(abs(total) == abs(total).max(), total, 0)
        residuals[worker], velocity = total - message, momentum * velocity + message
        models.append(models[t] - 0.02 * velocity)
        virtual -= effective * gradient
    errors = np.array(models) - np.linalg.solve(matrix, b)
    speed = 2 * errors[0] @ errors[0] * np.exp(-0.5 * effective * 20) / (effective * 41)
    certificate = certify(trace, PROBLEM, 0.02)
    (bound,) = certificate.tail_bounds
    assert [term.value for term in bound.terms] == pytest.approx([speed, 0, 8 * np.mean(squares)])
    gap = np.mean([error @ matrix @ error / 2 for error in errors[20:41]])
    assert certificate.excess[TAIL].value == pytest.approx(gap)


class Stalling(ag.Problem):
    """f = ‖x‖²/2. Noise of ±1.1 on the first coordinate hides the others from top-1."""

    dim, n_workers = 5, 2
    x0 = np.array([0.0, 1.0, 1.0, 1.0, 1.0])

    def loss(self, x):
        return x @ x / 2

    def full_gradient(self, x):
        return x.copy()

    def gradient(self, x, worker, draw=0, rng=None):
        return x + np.array([rng.choice([-1.1, 1.1]), 0, 0, 0, 0])


def test_floor_without_feedback_is_nearly_attained():
    constants = ag.theory.Constants(
        smoothness=1, strong_convexity=1, variance=1.21, heterogeneity=0, f_start=2, f_star=0
    )
    certificate = certify(simulate("pure+top-k:k=1", 2000), Stalling(), 1e-3, constants=constants)
    (bound,) = certificate.tail_bounds
    assert bound.holds
    assert certificate.measured / 2 == pytest.approx(2, rel=0.01)
    expected = [2 * np.exp(-0.08 * 1.999), 6e-3 * 9 * 1.21, 1.2 * 1.21 * 2]  # τ_max = τ_C = 2
    assert [term.value for term in bound.terms] == pytest.approx(expected)


def test_best_stays_a_bound_on_the_gradient():
    trace = simulate("pure+top-k:k=1", 4000)
    constants = estimate_constants(PROBLEM)
    certificate = certify(trace, PROBLEM, 0.02, constants=constants)
    bound = get_bound(certificate, NO_FEEDBACK_THEOREM)
    assert certificate.is_vacuous(certificate.best)
    assert certificate.best.theorem.bounds == GRADIENT
    assert certificate.bounds == [certificate.best, *certificate.tail_bounds]
    assert bound.theorem.source.partition(", docs")[0] in str(certificate)
    assert not assess_theorems(certificate, trace, PROBLEM, certify, along=False).is_vacuous
    lower = constants.replace(f_star=constants.f_star - 100)
    assert not certify(trace, PROBLEM, 0.02, constants=lower).violated


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_rounding_is_no_violation(dtype):
    options = {"workers": ag.Virtual("fixed"), "steps": 4000, "dtype": dtype}
    certificate = certify(ag.train(PROBLEM, "sync+top-k:k=3", 0.2, **options).trace, PROBLEM, 0.2)
    assert get_bound(certificate, NO_FEEDBACK_THEOREM).value < 1e-40
    assert not certificate.violated


@pytest.mark.parametrize(
    ("recipe", "convexity", "n_bounds"),
    [
        ("pure+top-k:k=1", 0.5, 2),
        ("pure+top-k:k=1", 0.0, 1),
        ("pure+top-k:k=1", np.nan, 0),
        ("pure+top-k:k=1+heavy-ball:0.5", 0.5, 1),
        ("pure+rand-k:k=1", 0.5, 1),  # scaled, so not contractive
        ("pure+top-k:k=1+koloskova", 0.5, 0),
        ("ace+top-k:k=1", 0.5, 0),
        ("pure", 0.5, 0),
    ],
)
def test_only_covered_runs_get_bounds(recipe, convexity, n_bounds):
    constants = estimate_constants(PROBLEM).replace(strong_convexity=convexity)
    certificate = certify(simulate(recipe), PROBLEM, 0.01, constants=constants, along=False)
    assert len(certificate.tail_bounds) == n_bounds


def test_threads_get_bounds_from_their_delays():
    """c = 1/4, so each of the two residuals is at most M, and a message at most 3M."""
    options = {"workers": ag.SharedMemory(scheme="atomic"), "steps": 2000}
    trace = ag.train(PROBLEM, "pure+top-k:k=3,feedback=true", 1e-3, **options).trace
    certificate = certify(trace, PROBLEM, 1e-3)
    n_active = np.unique(trace.jobs.worker[trace.contributions.job]).size
    lag = np.sqrt(np.mean((trace.delays + 1.0) ** 2))
    distance = 1e-3 * certificate.consistency.gradient * (n_active + 3 * lag)
    views = [bound.terms[-1].value for bound in certificate.bounds]
    assert views == pytest.approx([16 * distance**2, 8 * distance**2])
    plain = ag.train(PROBLEM, "pure+top-k:k=3", 1e-3, **options)
    assert not certify(plain.trace, PROBLEM, 1e-3).bounds


def test_threads_with_other_steps_get_no_bounds():
    def get_bounds(part):
        recipe, workers = "pure+top-k:k=3,feedback=true" + part, ag.SharedMemory(scheme="assm")
        trace = ag.train(PROBLEM, recipe, 1e-3, workers=workers, steps=500).trace
        return certify(trace, PROBLEM, 1e-3).bounds

    assert get_bounds("")
    assert not get_bounds("+heavy-ball:0.5")
    for part in ("+cosine:length=500", "+sgd:weight_decay=0.1"):
        with pytest.raises(ag.AsgradError, match="plain SGD steps"):
            get_bounds(part)


@pytest.mark.filterwarnings("ignore:certify. the bounds are heuristics")
@pytest.mark.parametrize(("reshuffle", "n_bounds"), [(False, 2), (True, 0)])
def test_bounds_need_independent_minibatches(reshuffle, n_bounds):
    options = {"split": "shared", "batch": 16, "regularization": 0.1, "reshuffle": reshuffle}
    problem = ag.problems.Logistic("breast-cancer", n_workers=2, **options)
    certificate = certify(simulate("pure+top-k:k=1"), problem, 1e-3, trace_bound=False)
    assert len(certificate.tail_bounds) == n_bounds
    assert ("reshuffles" in str(certificate)) == reshuffle


def random_problem(rng):
    spectrum = np.geomspace(rng.choice([1.0, 0.3, 0.01]), 1, rng.integers(2, 9))
    return ag.problems.Quadratic(
        spectrum * rng.uniform(0.1, 9),
        n_workers=int(rng.integers(3, 9)),
        noise=rng.choice([0, 0.1, 3]),
        x0="normal",
        seed=int(rng.integers(2**31)),
    )


@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 168), marks=pytest.mark.soak)])
def test_bounds_hold_on_random_runs(seeds):
    slacks = {CONVEX_THEOREM.source: [], NO_FEEDBACK_THEOREM.source: []}
    for seed in seeds:
        rng = np.random.default_rng(seed)
        problem, steps = random_problem(rng), int(rng.choice([1, 3, 30, 300, 3000]))
        part = PARTS[seed % len(PARTS)].format(k=rng.integers(1, problem.dim + 1))
        recipe, n = f"{METHODS[seed % len(METHODS)]}+{part}", problem.n_workers
        times = rng.choice(TIMES) + "+memory:write=0.3" * recipe.startswith("assm")
        trace = ag.simulate(recipe, times, n_workers=n, steps=steps, seed=seed)
        options = {"constants": estimate_constants(problem), "evaluations": 100}
        for tried in certify(trace, problem, 1e-9, **options).tail_bounds:
            largest = tried.own_stepsize * 1e-9 / tried.stepsize  # without momentum's gain
            for stepsize in (largest, largest / 10):
                try:
                    certificate = certify(trace, problem, stepsize, seeds=range(16), **options)
                except ag.AsgradError as error:
                    if tried.theorem is NO_FEEDBACK_THEOREM or "diverged" not in str(error):
                        raise
                    continue  # B is infinite
                bound = get_bound(certificate, tried.theorem)
                assert bound.holds
                assert not certificate.violated, (seed, str(certificate))
                slacks[bound.theorem.source].append(certificate.slack(bound))
    for source, values in slacks.items():
        assert values
        print(f"{len(values)} bounds, smallest slack {min(values):.4g}: {source}")


@pytest.mark.soak
@pytest.mark.parametrize("scheme", ["atomic", "assm", "downpour"])
@pytest.mark.parametrize("part", THREAD_PARTS)
def test_bounds_hold_on_real_threads(scheme, part):
    for seed in range(3):
        problem = random_problem(np.random.default_rng(seed))
        recipe, stepsize = "pure+" + part.format(k=problem.dim - 1), 1e-4 / problem.smoothness
        workers = ag.SharedMemory(scheme=scheme)
        run = ag.train(problem, recipe, stepsize, workers=workers, steps=100_000, seed=seed)
        certificate = certify(run.trace, problem, stepsize)
        (bound,) = certificate.tail_bounds
        gap = run.loss[run.steps >= 50_000].mean() - certificate.constants.f_star
        assert bound.holds
        assert gap <= bound.value
        assert certificate.consistency.ratio <= 1
        print(f"slack {bound.value / gap:.3g}, vacuous: {certificate.is_vacuous(bound)}")
