"""Time lower bounds, checked against hand calculations."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from asgrad import theory
from asgrad.theory import Constants

CONSTANTS = Constants(
    smoothness=2, variance=4, f_start=5, f_star=2, distance=3, strong_convexity=0.5
)


@pytest.mark.parametrize(
    ("curvature", "same_data", "speed", "noise", "n_useful"),
    [
        # Times 1 and 3: H_1 = 1, H_2 = 2/(1 + 1/3) = 3/2, mean 2. ε = 1/2.
        # LF0/ε = 12, σ²LF0/ε² = 96: one worker 12 + 96, both 3/2 (12 + 48).
        ("nonconvex", True, 18, 72, 2),
        ("nonconvex", False, 3 * 12, 2 * 48, 2),
        # √L R_0/√ε = 6, σ²R_0²/ε² = 144: one worker 6 + 144, both 3/2 (6 + 72).
        ("convex", True, 9, 108, 2),
        ("convex", False, 3 * 6, 2 * 72, 2),
        # √(L/μ) = 2, σ²/(εμ) = 16: one worker 2 + 16, both 3/2 (2 + 8).
        ("strongly-convex", True, 3, 12, 2),
        ("strongly-convex", False, 3 * 2, 2 * 8, 2),
    ],
)
def test_bounds_of_all_six_settings(curvature, same_data, speed, noise, n_useful):
    bound = theory.time_lower_bound(
        [3, 1], CONSTANTS, 0.5, curvature=curvature, same_data=same_data
    )
    assert [term.value for term in bound.terms] == pytest.approx([speed, noise])
    assert float(bound) == pytest.approx(speed + noise)
    assert bound.n_useful == n_useful


def test_slow_workers_are_unused_without_noise():
    noiseless = CONSTANTS.replace(variance=0)
    bound = theory.time_lower_bound([1, 3, np.inf], noiseless, 0.5)
    assert (bound.n_useful, bound.value) == (1, 12)
    assert theory.time_lower_bound([1, np.inf], noiseless, 0.5, same_data=False).value == np.inf


def test_missing_constant_is_named(error_line):
    known = Constants(smoothness=1, variance=0)
    text = error_line(lambda: theory.time_lower_bound([1], known, 0.1))
    assert "f(x_0) (f_start) and f* (f_star)" in text
    assert "constants.replace(f_start=..., f_star=...)" in text
    assert "distance" in error_line(
        lambda: theory.time_lower_bound([1], known, 0.1, curvature="convex")
    )
    assert "mean_times" in error_line(lambda: theory.time_lower_bound([0, 1], CONSTANTS, 0.1))
    assert "convex" in error_line(
        lambda: theory.time_lower_bound([1], CONSTANTS, 0.1, curvature="conves")
    )


def test_asynchrony_gain_range():
    """The gain is 1.00 to 3.81, largest for τ_i = i, n = 1000, S = 256."""
    gains = {}
    for n in (10, 1000):
        i = np.arange(1, n + 1, dtype=float)
        for name, times in {"1": i**0, "√i": np.sqrt(i), "i": i, "i²": i**2}.items():
            for batch in 2 ** np.arange(9):
                gains[name, n, batch] = theory.asynchrony_gain(times, int(batch))
    assert min(gains.values()) == pytest.approx(1.0)
    assert max(gains.values()) == pytest.approx(3.81, abs=0.005)
    assert max(gains, key=gains.get) == ("i", 1000, 256)


def test_ringmaster_windows_are_within_bound():
    """The slowest R steps in a row take a quarter to a half of t(R), over 40 cases."""
    shares = []
    for n in (4, 10, 30, 100):
        i = np.arange(1, n + 1, dtype=float)
        for times in (i**0, np.sqrt(i), i, i**2, np.random.default_rng(n).lognormal(0, 1.5, n)):
            for max_delay in (1, n // 2):
                method = ag.methods.Ringmaster(max_delay=max_delay)
                workers, steps = ag.times.Fixed(scale=times), 50 * max_delay + 200
                trace = ag.simulate(method, workers, n_workers=n, steps=steps)
                ends = np.concatenate([[0.0], trace.step_times])
                longest = (ends[max_delay:] - ends[:-max_delay]).max()
                shares.append(longest / theory.window_time(times, max_delay))
    assert len(shares) == 40
    assert min(shares) >= 0.25
    assert max(shares) <= 0.5


def test_batch_times_with_varying_speeds():
    """Worker 0 slows down at 2, worker 1 begins at 3; three gradients a step.

    From 0: worker 0 is done at 1, 2, 4, 6, worker 1 at 3.5, 4: the third is at 3.5.
    From 3.5: worker 0 at 5.5, worker 1 at 4, 4.5, 5. From 5: 7, and 5.5, 6, 6.5.
    """
    ends = theory.gathering_times([0, 2, 3], [[1, 0.5, 0.5], [0, 0, 2]], batch=3, n_steps=3)
    assert_allclose(ends, [3.5, 5, 6.5])


def test_batch_times_match_rennala_at_constant_speeds():
    times = np.array([1.0, 2.5, 4.0, 7.0])
    method = ag.methods.Rennala(batch=6, stop_stale=True)
    trace = ag.simulate(method, ag.times.Fixed(scale=times), n_workers=4, steps=20)
    ends = theory.gathering_times([0.0], 1 / times[:, None], batch=6, n_steps=20)
    assert_allclose(ends, trace.step_times, rtol=1e-9)


def test_batch_time_is_infinite_at_zero_speed():
    ends = theory.gathering_times([0, 5], [[1, 0]], batch=3, n_steps=3)
    assert_allclose(ends, [3, np.inf, np.inf])


def test_invalid_speeds_are_rejected(error_line):
    assert "start at 0" in error_line(lambda: theory.gathering_times([1], [[1]], 1, 1))
    assert "(n_workers, 2)" in error_line(lambda: theory.gathering_times([0, 1], [[1]], 1, 1))


def test_mean_times_match_distribution():
    assert_allclose(theory.mean_times("linear", 4, n_draws=3), [1, 2, 3, 4])
    actual = theory.mean_times("exponential:sqrt", 3, n_draws=4000)
    assert_allclose(actual, np.sqrt([1, 2, 3]), rtol=0.08)  # five standard errors


def test_mean_times_include_transfers():
    """The model takes a second to its worker, and the gradient a second back."""
    assert_allclose(theory.mean_times("linear+links:latency=1", 3, n_draws=2), [3, 4, 5])


@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        (theory.asynchrony_gain, (20,)),
        (theory.harmonic_means, ()),
        (theory.m_sync_time, (20,)),
        (theory.step_time, (20,)),
        (theory.time_lower_bound, (CONSTANTS, 0.1)),
        (theory.window_time, (20,)),
    ],
)
def test_time_models_stand_for_their_means(function, arguments, error_line):
    def call(times, **options):
        return function(times, *arguments, **options)

    expected = call([1, 2, 3])
    np.testing.assert_equal(call("fixed:3/1/2"), expected)
    for times in ("linear", ag.times.Linear(), ("linear",)):
        np.testing.assert_equal(call(times, n_workers=3), expected)
    assert "pass n_workers" in error_line(lambda: call("linear"))
    assert "number of times, 3" in error_line(lambda: call([1, 2, 3], n_workers=4))
