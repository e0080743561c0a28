"""Gradients that come a round later, and workers that go on with their own meanwhile."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad import theory
from asgrad.encoders import Faults
from asgrad.kernels.random import Purpose, stream_key
from asgrad.recipes import parse_recipe
from asgrad.training.workers.base import Computation

GAMMA = 0.1


def a_problem(n_workers: int, seed: int = 0) -> ag.Problem:
    """A noisy quadratic whose workers differ."""
    return ag.problems.Quadratic(
        np.linspace(0.1, 1.0, 5), n_workers=n_workers, heterogeneity=0.5, noise=0.4, seed=seed,
        x0="normal",
    )  # fmt: skip


def late_ones(n: int, n_workers: int, rounds: int, seed: int) -> np.ndarray:
    """Return who is late in which round, of shape (rounds, n_workers)."""
    draws, workers = np.mgrid[:rounds, :n_workers].reshape(2, -1)
    key = stream_key(seed, Purpose.GRADIENT)
    return Faults(n).among(n_workers).missed(workers, draws, key).reshape(rounds, n_workers)


def test_as_many_as_is_said_fail_in_every_round_and_none_is_spared():
    late = late_ones(3, 7, 500, seed=1)
    assert (late.sum(axis=1) == 3).all()
    # Each is late with probability 3/7: four standard deviations of a mean over 500 rounds.
    np.testing.assert_allclose(late.mean(axis=0), 3 / 7, atol=4 * np.sqrt(12 / 49 / 500))


@pytest.mark.parametrize("substitute", [False, True])
def test_a_run_with_faults_is_a_plain_loop_in_which_every_worker_has_a_model(substitute):
    """p = 4, f = 2: what is late enters the next step; meanwhile g_i stands in, if it may."""
    p, f, rounds, problem = 4, 2, 40, a_problem(4)
    recipe = f"sync+faults:n=2,substitute={str(substitute).lower()}"
    trace = ag.simulate(recipe, "linear", n_workers=p, steps=rounds, seed=3)
    key, late = stream_key(3, Purpose.GRADIENT), late_ones(f, p, rounds, seed=3)
    x = followed = problem.x0
    views, missing, apart, spread = [x] * p, 0.0, [], []
    for t in range(rounds):
        apart += [np.linalg.norm(followed - view) / GAMMA for view in views]
        g = np.array([problem.gradient(views[i], i, t, key=key) for i in range(p)])
        followed = followed - GAMMA * g.mean(axis=0)
        x = x - GAMMA / p * (g[~late[t]].sum(axis=0) + missing)
        missing = g[late[t]].sum(axis=0)
        views = [x - GAMMA * f / p * g[i] * substitute for i in range(p)]
        spread += [np.linalg.norm(g[i] - g.mean(axis=0)) for i in range(p)]
    result = ag.replay(trace, problem, GAMMA, evaluations=0)
    np.testing.assert_allclose(result.models[:, 0], x, rtol=1e-10)
    found = theory.consistency(trace, problem, GAMMA)
    assert found.measured == pytest.approx(max(apart), rel=1e-9)
    assert found.n_missed == f * rounds
    if substitute:
        assert found.bound == pytest.approx(2 * max(spread) * f / p, rel=1e-9)
    else:
        assert found.bound == pytest.approx(found.gradient * f / p, rel=1e-9)
    assert found.mixing_time == 2  # a step stands in all views after the next


@pytest.mark.parametrize("seed", range(12))
def test_faults_stay_within_their_row_of_the_table(seed):
    """Any number of workers and of faults, any method whose steps use all that is sent alike."""
    rng = np.random.default_rng(seed)
    p = int(rng.integers(1, 9))
    problem, f = a_problem(p, seed), int(rng.integers(1, p + 1))
    for method in ("sync", "pure", "shuffled:wait=2", "buffered:size=3"):
        for substitute in ("false", "true"):
            recipe = f"{method}+faults:n={f},substitute={substitute}"
            trace = ag.simulate(recipe, "pareto", n_workers=p, steps=60, seed=seed)
            found = theory.consistency(trace, problem, GAMMA)
            assert found.n_missed > 0
            assert found.measured <= found.bound * (1 + 1e-9) + 1e-12, (recipe, str(found))
            assert found.measured <= found.mixed, (recipe, str(found))


def test_live_workers_meet_the_same_faults():
    """Threads, whose run replays to the last bit."""
    problem = a_problem(3)
    run = ag.train(problem, "sync+faults:n=1,substitute=true", GAMMA, steps=50)
    again = ag.replay(run.trace, problem, GAMMA)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    assert theory.consistency(run.trace, problem, GAMMA).n_missed == 50


def test_more_faults_than_workers_are_refused(refused):
    for run in (
        lambda: ag.train(a_problem(3), "sync+faults:n=4", GAMMA, steps=1),
        lambda: ag.simulate("sync+sign+faults:n=4", "fixed", n_workers=3, steps=1),
    ):
        assert refused(run) == "Faults: n must be at most the number of workers, 3, got 4."


def test_a_worker_that_goes_on_by_itself_has_no_schedule(refused):
    """A replay would take γ of the step in which a gradient is used, which nobody knows before."""
    text = refused(lambda: ag.simulate("sync+faults:substitute=true+warm-up", "fixed", n_workers=2))
    assert "+warm-up does not go with +faults:substitute=true" in text


def test_threads_that_share_the_model_have_none_of_their_own(refused):
    shared = ag.SharedMemory()
    text = refused(
        lambda: ag.train(
            a_problem(2), "pure+faults:substitute=true", GAMMA, workers=shared, steps=1
        )
    )
    assert "none of their own" in text


def test_what_is_late_may_be_a_code():
    """Two workers, of whom both are late each time: x moves by the codes of the step before."""
    problem, recipe = a_problem(2), "sync+faults:n=2+top-k:k=2,feedback=true"
    trace = ag.simulate(recipe, "fixed", n_workers=2, steps=12, seed=3)
    assert trace.header.recipe == "sync+top-k:k=2,feedback=true+faults:n=2"  # whatever the order
    x, late, errors = problem.x0, 0.0, np.zeros((2, 5))
    for t in range(12):
        codes = np.zeros((2, 5))
        for i in range(2):
            a = errors[i] + problem.gradient(x, i, t, key=stream_key(3, Purpose.GRADIENT))
            kept = np.argsort(-abs(a))[:2]
            codes[i, kept] = a[kept]
            errors[i] = a - codes[i]
        x, late = x - GAMMA * late, codes.mean(axis=0)
    result = ag.replay(trace, problem, GAMMA, evaluations=0)
    np.testing.assert_allclose(result.models[:, 0], x, rtol=1e-10)


def test_what_is_late_may_have_been_dropped_before():
    """Of two workers both are late each time; what is dropped is sent again with the next."""
    problem = a_problem(2)
    recipe = "sync+faults:n=2+drops:share=0.4,feedback=true"
    trace = ag.simulate(recipe, "fixed", n_workers=2, steps=25, seed=3)
    assert trace.header.recipe == "sync+drops:share=0.4,feedback=true+faults:n=2"
    key, workers = stream_key(3, Purpose.GRADIENT), np.arange(2)
    x, late, owed, n_dropped = problem.x0, 0.0, np.zeros((2, 5)), 0
    for t in range(25):
        dropped = ag.encoders.Drops(0.4).missed(workers, np.full(2, t), key)
        owed += [problem.gradient(x, i, t, key=key) for i in range(2)]
        x, late = x - GAMMA * late, owed[~dropped].sum(axis=0) / 2
        owed[~dropped] = 0.0
        n_dropped += dropped.sum()
    assert n_dropped > 10
    result = ag.replay(trace, problem, GAMMA, evaluations=0)
    np.testing.assert_allclose(result.models[:, 0], x, rtol=1e-10)


@pytest.mark.parametrize("seed", range(8))
def test_several_faults_at_once_stay_within_the_row(seed):
    """Messages dropped and sent again, late ones, and one's own gradient in their place."""
    rng = np.random.default_rng(seed)
    p = int(rng.integers(1, 7))
    parts = f"drops:share={rng.uniform(0, 0.6)},feedback=true+faults:n={rng.integers(1, p + 1)}"
    for method in ("sync", "pure", "buffered:size=3"):
        for more in ("", ",substitute=true", "+top-k:k=4,feedback=true"):
            recipe = f"{method}+{parts}{more}"
            trace = ag.simulate(recipe, "pareto", n_workers=p, steps=60, seed=seed)
            found = theory.consistency(trace, a_problem(p, seed), GAMMA)
            assert 0 < found.measured <= found.bound * (1 + 1e-9), (recipe, str(found))
            assert found.measured <= found.mixed, (recipe, str(found))


def test_a_recipe_has_each_fault_once(refused):
    text = refused(lambda: ag.simulate("pure+drops+faults+drops", "fixed", n_workers=2))
    assert "are of one kind" in text


def test_directions_cannot_be_encoded_again_beside_messages_that_fail(refused):
    text = refused(
        lambda: ag.simulate("sync+quantize:twice=true+faults", "fixed", n_workers=2, steps=1)
    )
    assert "leave twice out" in text


@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("failing", ["faults:n=1", "drops:0.3", "drops:0.3,feedback=true"])
@pytest.mark.parametrize("code", ["top-k:k=5,feedback=true", "qsgd", "quantize:bits=4"])
def test_codes_travel_where_messages_fail(code, failing, dtype):
    """With one byte more; what was late may make a message longer, and none is changed."""
    problem = ag.problems.Tridiagonal(2000, n_workers=4, noise=1.0)
    encoder = parse_recipe("test", f"sync+{code}+{failing}").fitted(2000, (), 4).encoder
    compute, g = Computation(problem, dtype, 5, 1, encoder), np.empty((2000, 1), dtype)
    missed = encoder.missed(np.ones(30, int), np.arange(30), 5)
    for draw in range(30):
        compute(np.ones_like(g), draw, g)
        sent = compute.code(g)
        assert encoder.unpack(sent, 2000, dtype).tobytes() == g.tobytes()
        if not (draw and missed[draw - 1]):
            assert len(sent) <= 1 + encoder.n_bytes(2000, g.itemsize)
    assert missed.any()
    assert encoder.sends_codes
