"""Crash faults that delay gradients by a round, with and without substitution."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad import theory
from asgrad.encoders import Faults
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.recipes import parse_recipe
from asgrad.training.workers.computation import Computation

pytestmark = pytest.mark.slow

GAMMA = 0.1


def make_problem(n_workers: int, seed: int = 0) -> ag.Problem:
    """Return a noisy quadratic with non-IID workers."""
    return ag.problems.Quadratic(
        np.linspace(0.1, 1.0, 5), n_workers=n_workers, heterogeneity=0.5, noise=0.4, seed=seed,
        x0="normal",
    )  # fmt: skip


def late_mask(n: int, n_workers: int, rounds: int, seed: int) -> np.ndarray:
    """Return a mask of the late workers, shape (rounds, n_workers)."""
    draws, workers = np.mgrid[:rounds, :n_workers].reshape(2, -1)
    key = stream_key(seed, Purpose.GRADIENT)
    return Faults(n).for_workers(n_workers).missed(workers, draws, key).reshape(rounds, n_workers)


def test_fault_count_and_distribution():
    late = late_mask(3, 7, 500, seed=1)
    assert (late.sum(axis=1) == 3).all()
    # Each is late with probability 3/7: four standard deviations of a mean over 500 rounds.
    np.testing.assert_allclose(late.mean(axis=0), 3 / 7, atol=4 * np.sqrt(12 / 49 / 500))


@pytest.mark.parametrize("substitute", [False, True])
def test_matches_reference(substitute):
    """With p = 4 and f = 2, late gradients enter the next step."""
    p, f, rounds, problem = 4, 2, 40, make_problem(4)
    recipe = f"sync+faults:n=2,substitute={str(substitute).lower()}"
    trace = ag.simulate(recipe, "linear", n_workers=p, steps=rounds, seed=3)
    key, late = stream_key(3, Purpose.GRADIENT), late_mask(f, p, rounds, seed=3)
    x = ideal = problem.x0
    views, missing, distances, spread = [x] * p, 0.0, [], []
    for t in range(rounds):
        distances += [np.linalg.norm(ideal - view) / GAMMA for view in views]
        g = np.array([problem.gradient(views[i], i, t, key=key) for i in range(p)])
        ideal = ideal - GAMMA * g.mean(axis=0)
        x = x - GAMMA / p * (g[~late[t]].sum(axis=0) + missing)
        missing = g[late[t]].sum(axis=0)
        views = [x - GAMMA * f / p * g[i] * substitute for i in range(p)]
        spread += [np.linalg.norm(g[i] - g.mean(axis=0)) for i in range(p)]
    result = ag.replay(trace, problem, GAMMA, evaluations=0)
    np.testing.assert_allclose(result.models[:, 0], x, rtol=1e-10)
    report = theory.consistency(trace, problem, GAMMA)
    assert report.measured == pytest.approx(max(distances), rel=1e-9)
    assert report.n_missed == f * rounds
    if substitute:
        assert report.bound == pytest.approx(2 * max(spread) * f / p, rel=1e-9)
    else:
        assert report.bound == pytest.approx(report.gradient * f / p, rel=1e-9)
    assert report.mixing_time == 2  # a gradient reaches all views one step later


@pytest.mark.parametrize("seed", range(12))
def test_consistency_bound_holds(seed):
    """Covers random worker and fault counts, for methods that weight all gradients equally."""
    rng = np.random.default_rng(seed)
    p = int(rng.integers(1, 9))
    problem, f = make_problem(p, seed), int(rng.integers(1, p + 1))
    for method in ("sync", "pure", "shuffled:wait=2", "buffered:size=3"):
        for substitute in ("false", "true"):
            recipe = f"{method}+faults:n={f},substitute={substitute}"
            trace = ag.simulate(recipe, "pareto", n_workers=p, steps=60, seed=seed)
            report = theory.consistency(trace, problem, GAMMA)
            assert report.n_missed > 0
            assert report.measured <= report.bound * (1 + 1e-9) + 1e-12, (recipe, str(report))
            assert report.measured <= report.mixed, (recipe, str(report))


def test_threaded_run_replays_bitwise():
    problem = make_problem(3)
    run = ag.train(problem, "sync+faults:n=1,substitute=true", GAMMA, steps=50)
    again = ag.replay(run.trace, problem, GAMMA)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    assert theory.consistency(run.trace, problem, GAMMA).n_missed == 50


def test_rejects_more_faults_than_workers(error_line):
    for run in (
        lambda: ag.train(make_problem(3), "sync+faults:n=4", GAMMA, steps=1),
        lambda: ag.simulate("sync+sign+faults:n=4", "fixed", n_workers=3, steps=1),
    ):
        assert error_line(run) == "Faults: n must be at most 3 (the number of workers), got 4."


def test_rejects_substitute_with_schedule(error_line):
    """The worker would need the stepsize of a future step."""
    text = error_line(
        lambda: ag.simulate("sync+faults:substitute=true+warm-up", "fixed", n_workers=2)
    )
    assert "+warm-up cannot be combined with +faults:substitute=true" in text


def test_rejects_substitute_in_shared_memory(error_line):
    shared = ag.SharedMemory()
    text = error_line(
        lambda: ag.train(
            make_problem(2), "pure+faults:substitute=true", GAMMA, workers=shared, steps=1
        )
    )
    assert "substitute needs a local model per worker" in text


def test_faults_after_compression():
    """Both workers are always late, so x moves by the previous step's compressed gradients."""
    problem, recipe = make_problem(2), "sync+faults:n=2+top-k:k=2,feedback=true"
    trace = ag.simulate(recipe, "fixed", n_workers=2, steps=12, seed=3)
    assert trace.header.recipe == "sync+top-k:k=2,feedback=true+faults:n=2"  # canonical order
    x, late, errors = problem.x0, 0.0, np.zeros((2, 5))
    for t in range(12):
        compressed = np.zeros((2, 5))
        for i in range(2):
            a = errors[i] + problem.gradient(x, i, t, key=stream_key(3, Purpose.GRADIENT))
            largest = np.argsort(-abs(a))[:2]
            compressed[i, largest] = a[largest]
            errors[i] = a - compressed[i]
        x, late = x - GAMMA * late, compressed.mean(axis=0)
    result = ag.replay(trace, problem, GAMMA, evaluations=0)
    np.testing.assert_allclose(result.models[:, 0], x, rtol=1e-10)


def test_faults_after_drops():
    """Both workers are always late, and dropped gradients are resent."""
    problem = make_problem(2)
    recipe = "sync+faults:n=2+drops:share=0.4,feedback=true"
    trace = ag.simulate(recipe, "fixed", n_workers=2, steps=25, seed=3)
    assert trace.header.recipe == "sync+drops:share=0.4,feedback=true+faults:n=2"
    key, workers = stream_key(3, Purpose.GRADIENT), np.arange(2)
    x, late, residuals, n_dropped = problem.x0, 0.0, np.zeros((2, 5)), 0
    for t in range(25):
        dropped = ag.encoders.Drops(0.4).missed(workers, np.full(2, t), key)
        residuals += [problem.gradient(x, i, t, key=key) for i in range(2)]
        x, late = x - GAMMA * late, residuals[~dropped].sum(axis=0) / 2
        residuals[~dropped] = 0.0
        n_dropped += dropped.sum()
    assert n_dropped > 10
    result = ag.replay(trace, problem, GAMMA, evaluations=0)
    np.testing.assert_allclose(result.models[:, 0], x, rtol=1e-10)


@pytest.mark.parametrize("seed", range(8))
def test_combined_faults_meet_bound(seed):
    """Combines drops with feedback, late messages and substitution."""
    rng = np.random.default_rng(seed)
    p = int(rng.integers(1, 7))
    parts = f"drops:share={rng.uniform(0, 0.6)},feedback=true+faults:n={rng.integers(1, p + 1)}"
    for method in ("sync", "pure", "buffered:size=3"):
        for more in ("", ",substitute=true", "+top-k:k=4,feedback=true"):
            recipe = f"{method}+{parts}{more}"
            trace = ag.simulate(recipe, "pareto", n_workers=p, steps=60, seed=seed)
            report = theory.consistency(trace, make_problem(p, seed), GAMMA)
            assert 0 < report.measured <= report.bound * (1 + 1e-9), (recipe, str(report))
            assert report.measured <= report.mixed, (recipe, str(report))


def test_rejects_duplicate_fault(error_line):
    text = error_line(lambda: ag.simulate("pure+drops+faults+drops", "fixed", n_workers=2))
    assert "are of the same kind" in text


def test_rejects_twice_with_faults(error_line):
    text = error_line(
        lambda: ag.simulate("sync+quantize:twice=true+faults", "fixed", n_workers=2, steps=1)
    )
    assert "twice=true cannot be combined with other encoders" in text


@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("failing", ["faults:n=1", "drops:0.3", "drops:0.3,feedback=true"])
@pytest.mark.parametrize("code", ["top-k:k=5,feedback=true", "qsgd", "quantize:bits=4"])
def test_payload_round_trip_with_faults(code, failing, dtype):
    """The payload has one extra byte, and is longer only if it includes a late gradient."""
    problem = ag.problems.Tridiagonal(2000, n_workers=4, noise=1.0)
    encoder = parse_recipe("test", f"sync+{code}+{failing}").fitted(2000, (), 4).encoder
    compute, g = Computation(problem, dtype, 5, 1, encoder), np.empty((2000, 1), dtype)
    missed = encoder.missed(np.ones(30, int), np.arange(30), 5)
    for draw in range(30):
        compute(np.ones_like(g), draw, g)
        sent = compute.pack_payload(g)
        assert encoder.unpack(sent, 2000, dtype).tobytes() == g.tobytes()
        if not (draw and missed[draw - 1]):
            assert len(sent) <= 1 + encoder.n_bytes(2000, g.itemsize)
    assert missed.any()
    assert encoder.sends_codes
