"""The trace bound for non-IID data and reused gradients, against exact expectations."""

import dataclasses
import inspect
import itertools
from types import SimpleNamespace

import numpy as np
import pytest
from scipy import linalg

import asgrad as ag
from asgrad.theory import Constants, certificate_builder, certify, order_bound, trace_bound

UNIT = Constants(smoothness=1, variance=0, heterogeneity=1, f_start=1, f_star=0)
METHODS = ["pure", "random", "shuffled", "ace", "sync", "pure:wait=2", "ringleader", "reshuffling"]
TIMES = ["fixed", "linear", "exponential", "stragglers:share=0.5,slowdown=12"]
TOLERANCE = 1 + 1e-7
SEEDS = range(48)


class ExactRun:
    """All outcomes of a run. `gradients` maps models (outcomes, dim) to (n, outcomes, dim).

    The noise of each job is a row of a Hadamard matrix, so it has mean zero and is uncorrelated.
    """

    def __init__(self, trace, gradients, x0, constants, stepsize):
        self.trace = trace
        self.gradients = gradients
        self.constants = constants
        self.stepsize = stepsize
        signs = np.zeros((trace.n_jobs, 1))
        if constants.variance:
            signs = linalg.hadamard(2 ** int(trace.n_jobs).bit_length())[1:]
        self.models = np.tile(x0, (trace.n_steps + 1, signs.shape[1], 1))
        self.noise = np.zeros_like(self.models[1:])
        self.delay_matrix = np.zeros((trace.n_steps, trace.n_steps))
        rows = trace.contributions
        history = []
        for t in range(trace.n_steps):
            history.append(gradients(self.models[t]))
            used = (rows.first_step <= t) & (t < rows.end_step)
            direction = 0
            for job, weight in zip(rows.job[used], rows.weight[used], strict=True):
                worker = trace.jobs.worker[job]
                read = trace.jobs.read_step[job]
                direction += weight * history[read][worker]
                self.noise[t, :, 0] += weight * np.sqrt(constants.variances[worker]) * signs[job]
                self.delay_matrix[t, read:t] += stepsize * weight * constants.smoothnesses[worker]
            self.models[t + 1] = self.models[t] - stepsize * (direction + self.noise[t])
        self.error = np.mean(norms(np.mean(history, axis=1)) ** 2)

    def compare_with_bound(self, code=order_bound):
        """Return the exact error divided by the bound."""
        bound = code.compute_order_bound(self.trace, self.constants, self.stepsize)
        return self.error / bound.value if bound.value else np.inf

    def compare_with_proof(self, code=order_bound):
        """Build the virtual iterates; return the largest left / right of (1), (2) and ‖M‖ ≤ θ."""
        known = self.constants
        slopes = self.stepsize * known.smoothnesses
        rho = np.exp(-2 * slopes.mean())
        lag = np.arange(self.trace.n_steps + 1)[:, None] - np.arange(self.trace.n_steps)
        nu = np.tensordot(np.where(lag > 0, 1, -rho) * rho ** abs(lag) / (1 + rho), self.noise, 1)
        windows = code._try_windows(self.trace, slopes, known.variances, known.heterogeneities**0.5)
        sides = []
        for lead, offset, bias, gain in itertools.islice(windows, 0, 4, 3):
            y = self.models + self.stepsize * nu
            g = np.zeros_like(self.noise)
            for t in range(len(g)):
                local = self.gradients(y[t])
                g[t] = local.mean(axis=0)
                y[t + 1] += self.stepsize * np.tensordot(lead[t + 1], local - g[t], 1)
            v = -np.diff(y, axis=0) / self.stepsize
            matrix = self.delay_matrix + np.diag(abs(lead[1:-1]) @ slopes, -1)
            sides.append((norms(y - self.models)[:-1] / self.stepsize, offset))
            sides.append((norms(v - g), bias + matrix @ norms(v)))
            sides.append((np.linalg.norm(matrix, 2), gain))
        return max(np.max(left / (right + 1e-9)) for left, right in sides)


def norms(vectors):
    """Return the root of E‖z_t‖² for each step of an array (steps, outcomes, dim)."""
    return np.sqrt(np.square(vectors).sum(axis=2).mean(axis=1))


def make_constants(gap, smoothnesses, variances, heterogeneities):
    return Constants(
        smoothness=smoothnesses.max(),
        variance=variances.max(),
        heterogeneity=heterogeneities.max(),
        f_start=gap,
        f_star=0,
        smoothnesses=smoothnesses,
        variances=variances,
        heterogeneities=heterogeneities,
    )


def draw_run(seed):
    """Return a run on ∇f_i(x) = ∇f(x) + b_i + Σ_k c_ik clip(u_k·x) u_k, with Σ b_i = Σ c_i = 0.

    The Hessians differ and can be indefinite. f is Σ a x²/2, or the non-convex Σ a (1 − cos x).
    """
    rng = np.random.default_rng(seed)
    n = int(rng.integers(2, 5))
    steps = int(rng.choice([1, 4, 15, 40, 40]))
    method = METHODS[seed % len(METHODS)]
    trace = ag.simulate(method, str(rng.choice(TIMES)), n_workers=n, steps=steps, seed=seed)
    is_convex = rng.random() < 0.6
    a = rng.choice([1, 1, 0.3], 2)
    u = linalg.qr(rng.normal(size=(2, 2)))[0]
    b = rng.normal(size=(n, 2)) * rng.choice([0.01, 1, 10])
    c = rng.normal(size=(n, 2)) * rng.choice([0, 0.3, 3])
    b -= b.mean(axis=0)
    c -= c.mean(axis=0)

    def gradients(x):
        common = a * (x if is_convex else np.sin(x))
        return common + b[:, None] + (c[:, None] * np.clip(x @ u.T, -1, 1)) @ u

    x0 = rng.normal(size=2) * rng.choice([1e-3, 1, 30])
    is_noisy = rng.random() < 0.6 and trace.n_jobs < 256
    constants = make_constants(
        gap=a @ (x0**2 / 2 if is_convex else 1 - np.cos(x0)),
        smoothnesses=a.max() + abs(c).max(axis=1),
        variances=rng.uniform(0.1, 1, n) * is_noisy,
        heterogeneities=np.square(abs(b @ u.T) + abs(c)).sum(axis=1),
    )
    stepsize = 10 ** rng.uniform(-1.2, 0) / (constants.smoothness * (trace.summary.tau_avg + 1))
    return ExactRun(trace, gradients, x0, constants, stepsize)


class Pairs(ag.Method):
    """Two workers read the same model, and their gradients are applied in separate steps."""

    def start(self, server):
        self.n_pending = 2
        server.assign(0)
        server.assign(1)

    def arrive(self, server, worker, read_step):
        server.apply(1)
        server.take_step()
        self.n_pending -= 1
        if not self.n_pending:
            self.start(server)


@pytest.fixture(scope="module")
def oscillation():
    """With ∇f_i = x ± 1, the model alternates between 0 and ±γ, and the workers read only 0.

    The virtual iterate stays near 0, so only the term h ‖P‖ accounts for the error.
    """
    trace = ag.simulate(Pairs(), "exponential", n_workers=2, steps=400)
    constants = make_constants(0, np.ones(2), np.zeros(2), np.ones(2))
    return ExactRun(trace, lambda x: np.array([x + 1, x - 1]), np.zeros(1), constants, 0.1)


@pytest.fixture(scope="module")
def runs(oscillation):
    return [oscillation, *map(draw_run, SEEDS)]


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(SEEDS, marks=pytest.mark.slow),
        pytest.param(range(1000, 2000), marks=pytest.mark.soak),
    ],
)
def test_bound_and_the_steps_of_its_proof_hold(seeds):
    ratios = []
    for seed in seeds:
        run = draw_run(seed)
        ratios.append(run.error / trace_bound(run.trace, run.constants, run.stepsize).value)
        assert run.compare_with_proof() <= TOLERANCE, seed
    print(f"{np.count_nonzero(ratios)} finite bounds, largest error / bound {max(ratios):.4f}")
    assert 0.9 < max(ratios) <= TOLERANCE
    assert np.count_nonzero(ratios) > 0.8 * len(seeds)


def test_bound_is_nearly_attained_by_an_oscillation(oscillation):
    assert oscillation.error == pytest.approx(0.1**2 / 2)
    assert 0.7 < oscillation.compare_with_bound() <= 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "old", "new"),
    [
        ("bound", " + h * P", ""),
        ("bound", "gap / stepsize", "0.9 * gap / stepsize"),
        ("bound", "bias = _bound_mixtures", "bias = 0 * _bound_mixtures"),
        ("bound", "offset = _bound_mixtures", "offset = 0 * _bound_mixtures"),
        ("proof", "_bound_gain(reads, abs", "_bound_gain(0 * reads, abs"),
        ("proof", "@ slopes", "@ (0 * slopes)"),
        ("proof", "totals[rows.job] *", "rows.weight *"),
        ("proof", "bias += np.cumsum(reads @ offset)", ""),
        ("proof", " + noise_offset", ""),
        ("proof", " + noise_bias", ""),
    ],
)
def test_weakened_bound_is_caught(runs, check, old, new):
    source = inspect.getsource(order_bound)
    assert old in source
    names = {"__name__": order_bound.__name__}
    exec(source.replace(old, new), names)
    compare = getattr(ExactRun, f"compare_with_{check}")
    assert any(compare(run, SimpleNamespace(**names)) > TOLERANCE for run in runs)


@pytest.mark.parametrize("seed", range(10))
def test_closed_form_is_the_largest_norm_that_the_inequalities_allow(seed):
    """Search over v = (V, 0) and all g at distance B + θ V from it."""
    descent, bias, gain, h = np.random.default_rng(seed).uniform(0, [1, 1, 0.3, 1.2])
    speed = np.geomspace(0.01, 15, 600)[:, None]
    g = speed + (bias + gain * speed) * np.exp(1j * np.linspace(0, np.pi, 200))
    largest = abs(g[g.real * speed - h * speed**2 / 2 <= descent]).max()
    assert 1 <= order_bound._bound_norm(descent, bias, gain, h) / largest < 1.02


@pytest.mark.parametrize("stepsize", [1e-12, 0.3, 1.9])
def test_heterogeneity_costs_gradient_descent_nothing(stepsize):
    bound = trace_bound(ag.simulate("sync", "fixed", n_workers=4, steps=50), UNIT, stepsize)
    classical = 1 / (stepsize * 50 * (1 - stepsize / 2))
    assert [term.value for term in bound.terms] == pytest.approx([classical, 0], rel=1e-4)


@pytest.mark.slow
def test_linear_model_has_one_smoothness_per_worker_until_it_is_overridden():
    problem = ag.problems.LeastSquares([[1.0], [3.0]], [1.0, 0.0], n_workers=2, split="contiguous")
    constants = ag.theory.estimate_constants(problem)
    assert constants.smoothnesses == pytest.approx([1, 9])
    trace = ag.simulate("sync", "fixed", n_workers=2, steps=10)
    for known, mean in [
        (constants, 5),
        (constants.replace(smoothness=9), 9),
        (dataclasses.replace(constants, smoothness=12), 12),
    ]:
        classical = constants.gap / (1 - 0.1 * mean / 2)
        assert trace_bound(trace, known, 0.1).value == pytest.approx(classical, rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recipe", "n_constants", "reason"),
    [
        ("pure+koloskova", 3, "a constant stepsize"),
        ("mindflayer:allotted=5,trials=6,success=0.6", 3, "nonnegative weights that sum to 1"),
        ("pure", 4, "the same number of workers"),
    ],
)
def test_run_that_is_covered_only_on_iid_data_has_no_bound(recipe, n_constants, reason):
    constants = dataclasses.replace(UNIT, heterogeneities=np.ones(n_constants))
    bound = trace_bound(ag.simulate(recipe, "linear", n_workers=3, steps=20), constants, 0.01)
    assert bound.value == np.inf
    assert "FAILS: IID data (ζ = 1)" in str(bound)
    assert f"IID data, or else {reason}" in str(bound)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "heterogeneity"), [("shuffled", 1), ("ace", 1), ("ace", 0)])
def test_certificate_has_the_bound_unless_the_run_is_large(method, heterogeneity, monkeypatch):
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=4, heterogeneity=heterogeneity, noise=0.1)
    trace = ag.simulate(method, "linear", n_workers=4, steps=400)
    certificate = certify(trace, problem, 0.03, along=False)
    assert certificate.measured < certificate.trace_bound.value < certificate.initial
    monkeypatch.setattr(certificate_builder, "_MAX_ORDER_SIZE", 4 * 400 - 1)
    certificate = certify(trace, problem, 0.03, along=False)
    assert "steps × workers" in str(certificate)
    assert certificate.trace_bound is None
