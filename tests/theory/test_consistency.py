"""Elastic consistency, checked against plain NumPy loops and against its bounds."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad import theory
from asgrad.kernels.random import Purpose, stream_key
from support.counting_problem import counted

pytestmark = pytest.mark.slow

PROBLEM = ag.problems.Quadratic(np.linspace(0.2, 1.0, 6), n_workers=3, x0="normal", seed=4)


def top_two(a: np.ndarray) -> np.ndarray:
    """Keep the two entries of largest magnitude and zero the others."""
    sparse = np.zeros_like(a)
    largest = np.argsort(-np.abs(a))[:2]
    sparse[largest] = a[largest]
    return sparse


@pytest.mark.parametrize("feedback", [True, False])
def test_compression_matches_numpy_loop(feedback):
    """Without noise: every worker's gradient is ∇f at its view."""
    recipe = f"pure+top-k:k=2,feedback={str(feedback).lower()}"
    trace, stepsize = ag.simulate(recipe, "linear", n_workers=3, steps=80), 0.2
    measured = theory.consistency(trace, PROBLEM, stepsize)
    models, memory = [PROBLEM.x0.copy()], np.zeros((3, 6))
    followed, apart, behind = PROBLEM.x0.copy(), [0.0], [0.0]
    for worker, read in zip(*theory.arrivals(trace), strict=True):
        view = models[read]
        apart.append(np.linalg.norm(followed - view) / stepsize)
        behind.append(np.linalg.norm(followed - models[-1]) / stepsize)
        g = PROBLEM.full_gradient(view)
        sent = top_two(g + memory[worker])
        memory[worker] = (g + memory[worker] - sent) * feedback
        followed = followed - stepsize * g
        models.append(models[-1] - stepsize * sent)
    assert measured.measured == pytest.approx(max(apart), rel=1e-9)
    assert measured.model == pytest.approx(max(behind), rel=1e-9)
    assert (measured.bound < np.inf) == feedback


@pytest.mark.parametrize("method", ["ace", "ringleader"])
def test_stored_gradients_become_stale(method):
    """Every step uses the whole table, while the model moves away from the stored views."""
    trace = ag.simulate(method, "linear", n_workers=3, steps=30)
    measured, rows = theory.consistency(trace, PROBLEM, 0.02), trace.contributions
    passed = passed_by(trace, 0.02)
    apart = [
        np.linalg.norm(passed[step] - passed[read]) / 0.02
        for read, first, end in zip(
            trace.jobs.read_step[rows.job], rows.first_step, rows.end_step, strict=True
        )
        for step in range(first, min(end, 30))
    ]
    assert measured.measured == pytest.approx(max(apart), rel=1e-9)
    assert measured.measured <= measured.bound


def test_synchronous_views_equal_the_model():
    trace = ag.simulate("sync", "linear", n_workers=3, steps=20)
    measured = theory.consistency(trace, PROBLEM, 0.2)
    assert (measured.measured, measured.typical) == (0, 0)


@pytest.mark.parametrize("steps", [3, 150])
def test_measured_constant_is_within_bound(steps):
    """Random times, delays and contractions, on non-IID data."""
    problem = ag.problems.Quadratic(
        np.linspace(0.1, 1, 9), n_workers=4, heterogeneity=1.0, noise=0.5, seed=2
    )
    shares = []
    for seed, method in enumerate(
        ["pure", "random", "shuffled:wait=2", "ringmaster:max_delay=2", "rennala:batch=3", "ace",
         "ringleader", "sync", "pure+koloskova"]
    ):  # fmt: skip
        for part in ("", "+top-k:k=3,feedback=true", "+sign:feedback=true"):
            trace = ag.simulate(method + part, "pareto", n_workers=4, steps=steps, seed=seed)
            measured = theory.consistency(trace, problem, 0.05)
            assert measured.measured <= measured.bound * (1 + 1e-9), (method, part, str(measured))
            shares.append(measured.measured / measured.bound if measured.bound else 0.0)
    assert max(shares) > 0.5  # the bound is not vacuous


DETERMINISTIC = [
    "drops:share=0.4,feedback=true", "faults:n=1", "top-k:k=1,feedback=true", "sign:feedback=true",
    "quantize:bits=2,feedback=true", "top-k:k=3,feedback=true+faults:n=1",
    "sign:feedback=true+faults:n=1,substitute=true",
    "top-k:k=7,feedback=true+drops:share=0.4,feedback=true",
]  # fmt: skip
IN_MEAN = [
    "rand-k:k=8,feedback=true", "natural:feedback=true", "qsgd:levels=2,feedback=true",
    "power-sgd:feedback=true,reuse=false",
]  # fmt: skip


@pytest.mark.parametrize("part", [*DETERMINISTIC, *IN_MEAN])
@pytest.mark.parametrize("seed", range(4))
def test_residuals_are_within_bound(part, seed):
    """Includes a single worker, whose messages can be late repeatedly."""
    rng = np.random.default_rng(seed)
    for n_workers in (1, int(rng.integers(2, 7))):
        problem = ag.problems.Quadratic(
            rng.uniform(0.1, 1, 9), n_workers=n_workers, heterogeneity=rng.uniform(),
            noise=rng.uniform(), x0="normal", seed=seed,
        )  # fmt: skip
        for method in ("sync", "pure"):
            trace = ag.simulate(
                f"{method}+{part}", "exponential", n_workers=n_workers, steps=200, seed=seed
            )
            measured = theory.consistency(trace, problem, 0.05)
            assert measured.in_mean == (part in IN_MEAN)
            assert measured.ratio <= 1 + 1e-9, (method, n_workers, str(measured))
            assert measured.measured <= measured.mixed


MOMENTUM = ["heavy-ball:0.7", "nesterov:0.7", "private-momentum:0.7"]


@pytest.mark.parametrize("part", ["faults:n=1", "top-k:k=2,feedback=true", "private-momentum"])
def test_no_bound_after_lost_residual(part):
    """Worker 0 is offline from 10 s to 20 s and returns without its residual."""
    times = "fixed+away:workers=0,begins=10,ends=20"
    trace = ag.simulate(f"sync+{part}", times, n_workers=3, steps=40)
    back = int(np.searchsorted(trace.step_times, 20))
    assert theory.consistency(trace.until(back), PROBLEM, 0.2).bound < np.inf
    measured = theory.consistency(trace, PROBLEM, 0.2)
    assert (measured.bound, measured.mixing_time) == (np.inf, np.inf)
    assert measured.formula == "restarted workers lost their residuals"


@pytest.mark.parametrize("part", MOMENTUM)
def test_momentum_matches_numpy_loop(part):
    """One worker, γ = 0.05, β = 0.7: x̃ moves by γ/(1 − β) g, and B is scaled accordingly."""
    trace = ag.simulate(f"pure+{part}", "fixed", n_workers=1, steps=60, seed=2)
    problem = ag.problems.Quadratic([0.2, 0.5, 1.0], n_workers=1, noise=0.3, x0="normal")
    x = followed = problem.x0
    m, apart, longest = 0.0, [], 0.0
    for draw in range(60):
        apart.append(np.linalg.norm(followed - x) / (0.05 / 0.3))
        g = problem.gradient(x, 0, draw, key=stream_key(2, Purpose.GRADIENT))
        m = 0.7 * m + g
        x = x - 0.05 * (g + 0.7 * m if "nesterov" in part else m)
        followed = followed - 0.05 / 0.3 * g
        longest = max(longest, np.linalg.norm(g))
    measured = theory.consistency(trace, problem, 0.05)
    assert measured.measured == pytest.approx(max(apart), rel=1e-9)
    assert measured.typical == pytest.approx(np.sqrt(np.mean(np.square(apart))), rel=1e-9)
    assert measured.bound == pytest.approx(0.7 / 0.3 * longest, rel=1e-9)


@pytest.mark.parametrize("seed", range(4))
def test_momentum_is_within_bound(seed):
    """Worker and server momentum, also combined with compression and message faults."""
    rng, shares = np.random.default_rng(seed), []
    p = int(rng.integers(1, 6))
    problem = ag.problems.Quadratic(
        rng.uniform(0.1, 1, 9), n_workers=p, heterogeneity=rng.uniform(), noise=rng.uniform(),
        x0="normal", seed=seed,
    )  # fmt: skip
    before = ("", "top-k:k=6,feedback=true+", "faults:n=1+", "drops:0.3,feedback=true+")
    both = [f"{MOMENTUM[2]}+{item}" for item in MOMENTUM[:2]]
    for part in (*MOMENTUM, *both, *(first + "heavy-ball:0.7" for first in before)):
        for method in ("sync", "pure", "buffered:size=3"):
            trace = ag.simulate(f"{method}+{part}", "pareto", n_workers=p, steps=90, seed=seed)
            measured = theory.consistency(trace, problem, 0.02)
            assert measured.measured <= measured.bound < np.inf, (method, part, str(measured))
            shares.append(measured.ratio)
    assert max(shares) > 0.3


@pytest.mark.parametrize("part", ["heavy-ball:0.8", "nesterov:0.5"])
def test_table_cleared_each_step_matches_sync(part):
    """Without noise, Malenia takes the steps of synchronous SGD."""
    problem = ag.problems.Quadratic([0.2, 0.5, 1.0], n_workers=3, heterogeneity=1.0, x0="normal")
    one, other = (
        theory.consistency(
            ag.simulate(f"{method}+{part}", "fixed", n_workers=3, steps=30), problem, 0.02
        )
        for method in ("malenia", "sync")
    )
    assert one.measured == pytest.approx(other.measured, rel=1e-9)
    assert one.model == pytest.approx(other.model, rel=1e-9)
    assert one.measured > 1


@pytest.mark.parametrize("part", ["heavy-ball:0.8", "nesterov:0.5"])
@pytest.mark.parametrize("n_workers", [1, 4])
def test_momentum_residual_exceeds_substitution_bound(part, n_workers):
    """f workers fail per round, and the others substitute their own gradients."""
    problem = ag.problems.Quadratic([0.2, 0.5, 1.0], n_workers=n_workers, noise=0.3, x0="normal")
    recipe = f"sync+faults:n=1,substitute=true+{part}"
    trace = ag.simulate(recipe, "exponential", n_workers=n_workers, steps=60)
    measured = theory.consistency(trace, problem, 0.02)
    assert measured.measured <= measured.bound < np.inf


def test_local_steps_use_the_model_read():
    """With η = 0 a job is a batch, whose sum of three gradients is three times as large."""
    trace = ag.simulate("pure+local-steps:n=3,stepsize=0", "linear", n_workers=3, steps=60)
    problem = ag.problems.Quadratic([0.2, 0.5, 1.0], n_workers=3, x0="normal")
    measured = theory.consistency(trace, problem, 0.01)
    plain = theory.consistency(ag.simulate("pure", "linear", n_workers=3, steps=60), problem, 0.03)
    assert measured.measured == pytest.approx(3 * plain.measured, rel=1e-9)
    assert measured.bound == pytest.approx(3 * plain.bound, rel=1e-9)


def test_no_bound_for_server_side_compression():
    """Workers compensate their compression error; the server does not."""
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 9), n_workers=3, noise=0.5, x0="normal")
    recipe = "sync+quantize:bits=4,feedback=true"
    once, twice = (
        theory.consistency(
            ag.simulate(recipe + more, "fixed", n_workers=3, steps=3000), problem, 0.1
        )
        for more in ("", ",twice=true")
    )
    assert once.measured <= once.bound < twice.measured
    assert twice.bound == np.inf


def test_late_messages_depend_on_seed():
    """No message is late with the trace's seed, but the certificate uses other seeds too."""
    trace = ag.simulate("sync+drops:0.3,feedback=true", "fixed", n_workers=1, steps=5, seed=34)
    problem = ag.problems.Quadratic([0.2, 0.5, 1.0], n_workers=1, x0="normal")
    assert theory.consistency(trace, problem, 0.1).bound == 0
    measured = theory.certify(trace, problem, 0.1, seeds=range(9), along=False).consistency
    assert 0 < measured.measured <= measured.bound < measured.mixed


class Flat(ag.Problem):
    """f = 0."""

    dim, n_workers, x0 = 2, 1, np.zeros(2)

    def gradient(self, x, worker, draw=0, rng=None):
        """0."""
        return np.zeros(2)

    def full_gradient(self, x):
        """0."""
        return np.zeros(2)

    def loss(self, x):
        """0."""
        return 0.0


def test_zero_gradients_keep_infinite_bound():
    trace = ag.simulate("pure+top-k:k=1", "fixed", n_workers=1, steps=5)
    measured = theory.consistency(trace, Flat(), 0.1)
    assert (measured.gradient, measured.bound, measured.mixed) == (0, np.inf, np.inf)


class Single(Flat):
    """∇f = (x − 1)/100 in single precision, far from the minimum."""

    n_workers, dim, dtype, x0 = 2, 400, "float32", np.full(400, 3.0)

    def gradient(self, x, worker, draw=0, rng=None):
        return (x - 1) / np.float32(100)


def test_bound_includes_rounding_error():
    """The float32 spacing at 3 is 2.4e-7, so a step of 2e-7 is rounded up."""
    trace = ag.simulate("pure", "fixed", n_workers=2, steps=50)
    measured = ag.theory.consistency(trace, Single(), 1e-5)
    assert measured.measured > 1.1 * measured.gradient
    assert measured.ratio <= 1
    assert measured.formula == "τ_max M and rounding"
    assert ag.theory.consistency(trace, Single(), 1.0).formula == "τ_max M"


def test_shared_memory_bound_includes_rounding_error():
    """Two threads advance their local copies by steps that are rounded up."""
    workers = ag.SharedMemory(scheme="downpour", measure_every=1)
    problem = Single()
    run = ag.train(problem, "pure", 1e-5, workers=workers, steps=50, evaluate_every=None)
    measured = theory.consistency(run.trace, problem, 1e-5)
    assert measured.measured > 1.1 * measured.gradient
    assert measured.ratio <= 1
    assert measured.formula.startswith("(τ + (P − 2) i) M and rounding")


def passed_by(trace, stepsize):
    """Return the models x_0, …, x_T of a run on PROBLEM."""
    passed: list[np.ndarray] = []

    def probe(step, lanes, models, gradients):
        passed.append(models[:, 0].copy())

    ag.replay(trace, PROBLEM, stepsize, evaluations=trace.n_steps, probe=probe)
    return passed


@pytest.mark.parametrize(
    "parts",
    ["adam", "adam+top-k:k=2", "heavy-ball:weight_decay=0.1", "delay-compensation+heavy-ball"],
)
def test_views_are_measured_from_model_without_virtual_iterate(parts):
    trace = ag.simulate(f"pure+{parts}", "linear", n_workers=3, steps=30)
    measured, x = theory.consistency(trace, PROBLEM, 0.02), passed_by(trace, 0.02)
    apart = [np.linalg.norm(x[s] - x[r]) / 0.02 for s, r in enumerate(theory.arrivals(trace)[1])]
    assert measured.measured == pytest.approx(max(apart), rel=1e-9)
    assert np.isnan(measured.model)
    assert (measured.bound, measured.formula) == (
        np.inf,
        "the effect of a gradient depends on other gradients",
    )


@pytest.mark.long
@pytest.mark.parametrize("method", ["pure", "buffered:size=3", "ace", "ringleader", "malenia"])
@pytest.mark.parametrize(
    ("parts", "reach"),
    [("top-k:k=2,feedback=true", 1), ("heavy-ball:0.5", 2), ("sign+nesterov:0.5", 2)],
)
@pytest.mark.parametrize("changes", ["", "+mishchenko", "+cosine:600,warm_up=20"])
def test_virtual_iterate_with_tables_rules_and_schedules(method, parts, reach, changes):
    """x̃ from its definition; the run is long enough for the table's sum to be recomputed."""
    recipe, gamma = ag.methods.recipes.parse_recipe("test", f"{method}+{parts}{changes}"), 0.05
    trace = ag.simulate(recipe, "exponential", n_workers=3, steps=300, seed=1)
    x, rows, read = passed_by(trace, gamma), trace.contributions, trace.jobs.read_step
    first, last = trace.first_steps, trace.last_steps
    followed, apart, behind = x[0], [0.0], [0.0]
    for step in range(300):
        here = np.flatnonzero((rows.first_step <= step) & (step < rows.end_step))
        measured_jobs = [job for job in rows.job[here] if step in (first[job], last[job])]
        apart += [np.linalg.norm(followed - x[read[job]]) for job in measured_jobs]
        behind.append(np.linalg.norm(followed - x[step]))
        factor = 1.0
        if recipe.schedule:
            factor = type(recipe.schedule).kernel(recipe.schedule.parameters(), step, 0.0, 0)
        for job, weight in zip(rows.job[here], rows.weight[here], strict=True):
            g = PROBLEM.full_gradient(x[read[job]])
            if "mishchenko" in changes:
                g *= 3 / max(3, first[job] - read[job] + 1)
            followed = followed - gamma * factor * reach * weight * g
    measured = theory.consistency(trace, PROBLEM, gamma)
    assert measured.measured == pytest.approx(max(apart) / (gamma * reach), rel=1e-9)
    assert measured.model == pytest.approx(max(behind) / (gamma * reach), rel=1e-9)
    assert measured.measured <= measured.bound
    unseen = ag.replay(trace, PROBLEM, [gamma, 0.01]).models
    assert np.array_equal(ag.replay(trace, PROBLEM, [gamma, 0.01], views=True).models, unseen)


def test_schedule_variation_scales_the_bound():
    """From 1/20 up to 1 and down to the last factor s: S = s + 19/20 + (1 − s)."""

    def longest(schedule):
        trace = ag.simulate(f"pure{schedule}", "linear", n_workers=3, steps=100)
        return theory.consistency(trace, PROBLEM, 1e-9).gradient

    assert longest("+cosine:200") == pytest.approx(longest(""), rel=1e-6)
    assert longest("+cosine:200,warm_up=20") == pytest.approx(1.95 * longest(""), rel=1e-6)


def test_empty_or_diverged_run_is_rejected(error_line):
    none = ag.train(PROBLEM, "pure", 0.1, workers=ag.Virtual("linear"), until_time=1e-9).trace
    assert "at least one step, got 0" in error_line(lambda: theory.consistency(none, PROBLEM, 0.1))
    trace = ag.simulate("pure", "linear", n_workers=3, steps=300)
    assert "diverged" in error_line(lambda: theory.consistency(trace, PROBLEM, 1e6))


def test_compressed_run_has_certificate():
    trace = ag.simulate("pure+top-k:k=2,feedback=true", "linear", n_workers=3, steps=200)
    certificate = theory.certify(trace, PROBLEM, 0.1)
    (rate,) = certificate.rates
    assert rate.holds
    assert not certificate.violated
    f0 = theory.estimate_constants(PROBLEM).gap
    apart = theory.consistency(trace, PROBLEM, 0.1)
    b = max(apart.measured, apart.model)
    expected = 4 * f0 / (0.1 * 200) + 4 * (PROBLEM.smoothness * 0.1 * b) ** 2
    assert rate.value == pytest.approx(expected)


@pytest.mark.parametrize("part", ["private-momentum", "heavy-ball", "nesterov"])
def test_momentum_run_has_certificate(part):
    """The compression theorem applies with the effective stepsize 0.02/(1 − 0.5)."""
    trace = ag.simulate(f"pure+{part}:0.5", "linear", n_workers=3, steps=200)
    (rate,) = theory.certify(trace, PROBLEM, 0.02).rates
    apart = theory.consistency(trace, PROBLEM, 0.02)
    b = max(apart.measured, apart.model)
    f0 = theory.estimate_constants(PROBLEM).gap
    expected = 4 * f0 / (0.04 * 200) + 4 * (PROBLEM.smoothness * 0.04 * b) ** 2
    assert rate.holds
    assert rate.value == pytest.approx(expected)


@pytest.mark.parametrize(
    "scheme", ["atomic", "assm", "passm", "passm:alternate=true", "lap:groups=1"]
)
def test_lossless_schemes_are_within_bound(scheme):
    """All views are measured, including torn reads and those of stalled threads."""
    for n_threads in (2, 6):
        problem = ag.problems.Softmax("digits", n_workers=n_threads, batch=4)
        workers = ag.SharedMemory(scheme=scheme, measure_every=1)
        run = ag.train(problem, "pure", 0.05, workers=workers, steps=3000, evaluate_every=None)
        measured = theory.consistency(run.trace, problem, 0.05)
        assert measured.measured <= measured.bound < np.inf
        lengths = run.trace.jobs.gradient_length
        assert measured.gradient == np.nanmax(lengths)
        assert measured.bound == (run.trace.delays.max() + n_threads - 1) * measured.gradient
        assert measured.mixing_time == run.trace.delays.max() + n_threads


@pytest.mark.parametrize("n_threads", [2, 6])
def test_local_copies_are_within_bound(n_threads):
    """A copy has taken P local steps since its last read and lacks the other threads' updates."""
    problem = ag.problems.Softmax("digits", n_workers=n_threads, batch=4, split="shared")
    workers = ag.SharedMemory(scheme="downpour:every=3", measure_every=1)
    run = ag.train(problem, "pure", 0.05, workers=workers, steps=3000, evaluate_every=None)
    measured = theory.consistency(run.trace, problem, 0.05)
    assert 0 < measured.measured <= measured.bound < np.inf
    assert measured.gradient == np.nanmax(run.trace.jobs.gradient_length)
    order, jobs = np.argsort(run.trace.first_steps), run.trace.jobs
    read, threads = jobs.read_step[order], jobs.worker[order]
    most, ahead = 0, 0
    for step in range(3000):
        continues = step and (read[step], threads[step]) == (read[step - 1], threads[step - 1])
        ahead = ahead + 1 if continues else 0
        most = max(most, (n_threads - 1) * ahead + step - ahead - read[step])
    assert measured.bound == most * measured.gradient
    assert measured.formula == "(τ + (P − 2) i) M"


@pytest.mark.parametrize("scheme", ["locked", "leashed", "leashed:max_retries=0"])
def test_gradients_after_last_step_keep_bound(scheme):
    """Unused final messages and rolled-back writes are harmless; a drop in mid-run is not."""
    problem = ag.problems.Softmax("digits", n_workers=4, batch=4)
    recipe = "pure+top-k:share=0.1,feedback=true"
    run = ag.train(
        problem, recipe, 0.05, workers=ag.SharedMemory(scheme=scheme), steps=500,
        evaluate_every=None,
    )  # fmt: skip
    measured = theory.consistency(run.trace, problem, 0.05)
    assert measured.measured <= measured.bound < np.inf
    trace = ag.simulate(
        f"ringmaster:max_delay=1+{recipe[5:]}", "exponential", n_workers=4, steps=50
    )
    assert trace.summary.n_dropped > 0
    assert "gradients are dropped" in theory.consistency(trace, problem, 0.05).formula


@pytest.mark.parametrize(
    "scheme", ["lap", "lap:every=1,blocking=true", "lap:groups=5,every=40", "fsgdla:groups=3"]
)
def test_averaged_copies_are_within_bound(scheme):
    """The bound uses the recorded number of steps between two averaging rounds."""
    problem = ag.problems.Softmax("digits", n_workers=6, batch=4)
    workers = ag.SharedMemory(scheme=scheme, measure_every=1)
    run = ag.train(problem, "pure", 0.05, workers=workers, steps=3000, evaluate_every=None)
    measured = theory.consistency(run.trace, problem, 0.05)
    apart = run.trace.header.constants["apart"]
    assert measured.measured <= measured.bound
    assert measured.bound == (run.trace.delays.max() + apart + 5) * measured.gradient
    assert 0 < apart <= 3000


def test_no_bound_for_lost_writes_or_sampled_averaging():
    """The result still reports the measurement, and the reason."""
    for scheme in ("hogwild", "lap:groups=3,sampled=2"):
        problem = ag.problems.Softmax("digits", n_workers=3, batch=4)
        workers = ag.SharedMemory(scheme=scheme, measure_every=1)
        run = ag.train(problem, "pure", 0.05, workers=workers, steps=300, evaluate_every=None)
        measured = theory.consistency(run.trace, problem, 0.05)
        assert measured.bound == np.inf
        assert "no bound" in str(measured)


@pytest.mark.parametrize("scheme", ["atomic", "locked", "downpour"])
def test_diverged_threads_are_rejected(scheme, error_line):
    """Also if the only measured views precede the divergence."""
    problem = ag.problems.Tridiagonal(8, n_workers=2)
    run = ag.train(problem, "pure", 99.0, workers=ag.SharedMemory(scheme=scheme), steps=3000)
    assert run.status == "diverged"
    text = error_line(lambda: theory.consistency(run.trace, problem, 99.0))
    assert text == "consistency: the run diverged; use a smaller stepsize."


WITH_RESIDUAL = [
    "top-k:share=0.3,feedback=true",
    "private-momentum:0.75",
    "drops:0.5,feedback=true",
]


@pytest.mark.parametrize("part", WITH_RESIDUAL)
@pytest.mark.parametrize("scheme", ["atomic", "assm", "passm", "downpour", "lap"])
def test_compressed_threads_are_within_bound(scheme, part):
    """The threads track x̃ themselves."""
    problem = ag.problems.Softmax("digits", n_workers=4, batch=4, split="shared")
    workers = ag.SharedMemory(scheme=scheme, measure_every=1)
    run = ag.train(problem, f"pure+{part}", 0.02, workers=workers, steps=600, evaluate_every=None)
    measured = theory.consistency(run.trace, problem, 0.02)
    assert 0 < measured.measured <= measured.bound < np.inf
    assert "(1 + 2s)" in measured.formula
    share = 0.25 if "momentum" in part else 1.0  # γ/(1 − β) replaces γ
    assert measured.measured == share * np.nanmax(run.trace.jobs.view_distance)
    assert (measured.n_missed > 0) == ("drops" in part)


@pytest.mark.parametrize(
    ("scheme", "part", "reason"),
    [
        ("atomic", "top-k:share=0.3", "never compensated"),
        ("passm:alternate=true", "top-k:share=0.3,feedback=true", "may be discarded"),
        ("atomic", "top-k:share=0.3,feedback=true+mishchenko", "weighted unequally"),
    ],
)
def test_no_bound_for_unbounded_thread_residuals(scheme, part, reason):
    problem = ag.problems.Softmax("digits", n_workers=2, batch=4, split="shared")
    workers = ag.SharedMemory(scheme=scheme)
    run = ag.train(problem, f"pure+{part}", 0.02, workers=workers, steps=100, evaluate_every=None)
    measured = theory.consistency(run.trace, problem, 0.02)
    assert measured.bound == np.inf
    assert reason in measured.formula


@pytest.mark.parametrize("is_sparse", [False, True])
def test_threads_record_gradient_norms(is_sparse):
    """Each is a vector of 500 ones."""
    _, run = counted("atomic", dim=500, steps=4000, is_sparse=is_sparse)
    lengths = run.trace.jobs.gradient_length
    measured = ~np.isnan(lengths)
    assert measured.sum() == 4000
    np.testing.assert_allclose(lengths[measured], np.sqrt(500), rtol=1e-12)


def test_inconsistent_reads_have_certificate():
    """It uses the bound on B, because only some views are measured and ‖∇f‖ is unknown."""
    problem = ag.problems.Quadratic(np.linspace(0.2, 1.0, 6), n_workers=2, noise=0.1, x0="normal")
    run = ag.train(problem, "pure", 1e-3, workers=ag.SharedMemory(scheme="atomic"), steps=2000)
    certificate = theory.certify(run.trace, problem, 1e-3)
    (rate,) = certificate.rates
    assert rate.holds
    assert np.isnan(certificate.measured)
    constants = theory.estimate_constants(problem)
    lγ = constants.smoothness * 1e-3
    expected = 2 * constants.gap / (1e-3 * 2000) + lγ * constants.variance
    lags = certificate.consistency.gradient * (run.trace.delays + 1)  # of two threads
    assert rate.value == pytest.approx(expected + lγ**2 * np.square(lags).mean())
    assert "the run cannot be replayed" in str(certificate)


def test_no_guarantee_with_lost_writes(error_line):
    problem = ag.problems.Softmax("digits", n_workers=2, batch=4)
    run = ag.train(problem, "pure", 0.01, workers=ag.SharedMemory(scheme="hogwild"), steps=500)
    certificate = theory.certify(run.trace, problem, 0.01)
    assert certificate.consistency.bound == np.inf
    assert not certificate.rates
    workers = ag.SharedMemory(scheme="passm")  # only half of each gradient is applied
    blocks = ag.train(problem, "pure", 0.01, workers=workers, steps=500)
    assert not theory.certify(blocks.trace, problem, 0.01).rates
    nothing = run.trace.jobs._replace(view_distance=np.full(run.trace.n_jobs, np.nan))
    tables = run.trace.tables._replace(jobs=nothing)
    assert "measure_every" in error_line(
        lambda: theory.consistency(ag.Trace.of(tables, run.trace.header), problem, 0.01)
    )


def test_strongly_convex_rate():
    """μ = 0.2 and L = 1, without noise."""
    problem = ag.problems.Quadratic([0.2, 0.5, 1.0], n_workers=3, x0="ones")
    trace, gamma = ag.simulate("pure", "linear", n_workers=3, steps=200), 0.05
    certificate = theory.certify(trace, problem, gamma, along=False)
    (rate,) = (item for item in certificate.rates if "strongly convex" in item.theorem.source)
    views = 2 * (gamma * certificate.consistency.measured) ** 2 * (25 + 2 * gamma / 0.2)
    known = theory.estimate_constants(problem)
    assert rate.value == pytest.approx((known.distance**2 * np.exp(-0.2 * gamma * 100) + views) / 2)
    last = problem.loss(ag.replay(trace, problem, gamma).models[:, 0]) - known.f_star
    assert rate.holds
    assert certificate.slack(rate) == pytest.approx(rate.value / last)
    assert not certificate.violated


@pytest.mark.parametrize("scheme", ["downpour", "lap", "atomic"])
def test_rare_large_gradient_enters_bound(scheme):
    """One sample in 500 has a gradient of about 10⁵ ‖a‖; one view in 1000 is measured."""
    rows, targets = np.random.default_rng(0).standard_normal((500, 20)), np.zeros(500)
    targets[7] = 1e5
    problem = ag.problems.LeastSquares(
        rows, targets, n_workers=2, batch=1, split="shared", reshuffle=1
    )
    workers = ag.SharedMemory(scheme=scheme, measure_every=1000)
    run = ag.train(problem, "pure", 1e-6, workers=workers, steps=2000, evaluate_every=None)
    measured = ag.theory.consistency(run.trace, problem, 1e-6)
    assert measured.gradient == pytest.approx(1e5 * np.linalg.norm(rows[7]), rel=0.01)
    assert measured.measured <= measured.bound
