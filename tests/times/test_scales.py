"""Tests of per-worker scales, stragglers and labels."""

from __future__ import annotations

import math

import numpy as np
import pytest

from asgrad.errors import ArgumentTypeError
from asgrad.times import (
    Exponential,
    Fixed,
    HalfNormal,
    Linear,
    LogNormal,
    Normal,
    Poisson,
    Sqrt,
    Stragglers,
    Times,
    Uniform,
)

pytestmark = pytest.mark.slow

SCALED = [Fixed, Linear, Sqrt, Poisson, Normal, Uniform, Exponential, LogNormal, HalfNormal]


@pytest.mark.parametrize("times", SCALED)
@pytest.mark.parametrize(
    ("scale", "expected"),
    [
        ("linear", [1, 2, 3, 4]),
        ("sqrt", [1, math.sqrt(2), math.sqrt(3), 2]),
        (2, [2, 2, 2, 2]),
        (0.5, [0.5, 0.5, 0.5, 0.5]),
        (np.float64(0.5), [0.5, 0.5, 0.5, 0.5]),
        ((4, 3, 2, 1), [4, 3, 2, 1]),
        ([4, 3.5, 2, 0], [4, 3.5, 2, 0]),
        (np.array([4.0, 3, 2, 1]), [4, 3, 2, 1]),
    ],
)
def test_scale_forms(times, scale, expected):
    scales = times(scale=scale).begin(4, 0).scales
    np.testing.assert_array_equal(scales, np.array(expected, np.float64), strict=True)


def test_scale_accepts_numpy_integer():
    assert Fixed(np.int64(3)) == Fixed(3)


@pytest.mark.parametrize("times", [Poisson, Normal, Uniform, Exponential, LogNormal, HalfNormal])
def test_default_scale_is_linear(times):
    assert times() == times(scale="linear")
    np.testing.assert_array_equal(times().begin(3, 0).scales, [1, 2, 3])


def test_equality_and_hash():
    assert Fixed([1, 2]) == Fixed((1.0, 2.0))
    assert hash(Fixed([1, 2])) == hash(Fixed((1.0, 2.0)))
    assert LogNormal(1.0, sigma=2.0) != LogNormal(1.0)


@pytest.mark.parametrize(
    ("scale", "words"),
    [
        (-1, [">= 0", "-1", "worker 0"]),
        (float("nan"), [">= 0", "nan"]),
        (-float("inf"), [">= 0", "-inf"]),
        ((1, 2, -3, 4), [">= 0", "-3", "worker 2"]),
        ((1, float("nan"), 3, 4), ["nan", "worker 1"]),
        ((1, 2, 3), ["one number for each of the 4 workers", "got 3"]),
        ((1, 2, 3, 4, 5), ["one number for each of the 4 workers", "got 5"]),
        ((), ["one number for each of the 4 workers", "got 0"]),
        ("linaer", ["'linear'", "'sqrt'", "got 'linaer'"]),
        ("", ["'linear'", "'sqrt'"]),
    ],
)
@pytest.mark.parametrize("times", [Fixed, Poisson, LogNormal])
def test_invalid_scale_is_rejected(error_line, times, scale, words):
    text = error_line(lambda: times(scale=scale).begin(4, 0))
    assert text.startswith(f"{times.__name__}: scale must ")
    assert all(word in text for word in words), text


def test_only_fixed_times_may_be_infinite(error_line):
    assert Fixed(scale=(1, float("inf"))).begin(2, 0).scales.tolist() == [1, float("inf")]
    text = error_line(lambda: Poisson(scale=float("inf")).begin(4, 0))
    assert text == "Poisson: scale must be finite and >= 0, got inf for worker 0."


@pytest.mark.parametrize("scale", [None, {}, ["a", "b"], [[1, 2], [3, 4]], 1j])
def test_non_numeric_scale_is_rejected(error_line, scale):
    text = error_line(lambda: Uniform(scale=scale).begin(2, 0))
    assert text.startswith("Uniform: scale must ")


@pytest.mark.parametrize(
    ("sigma", "text"),
    [
        (0, "LogNormal: sigma must be finite and > 0, got 0."),
        (-1.5, "LogNormal: sigma must be finite and > 0, got -1.5."),
        (float("nan"), "LogNormal: sigma must be finite and > 0, got nan."),
    ],
)
def test_sigma_must_be_positive(error_line, sigma, text):
    assert error_line(lambda: LogNormal(sigma=sigma)) == text


@pytest.mark.parametrize(
    ("share", "n_workers", "n_slow"),
    # The last ⌈q n⌉ workers; 0.07 · 100 is 7 workers and not 8, although it rounds to 7.000…01.
    [(0.0, 10, 0), (0.1, 10, 1), (0.1, 11, 2), (0.07, 100, 7), (0.5, 5, 3), (1.0, 4, 4)],
)
def test_last_workers_are_stragglers(share, n_workers, n_slow):
    scales = Stragglers(share, 5.0).begin(n_workers, 0).scales
    np.testing.assert_array_equal(scales, [1.0] * (n_workers - n_slow) + [5.0] * n_slow)


def test_straggler_count_is_rounded_up():
    for n_workers in range(1, 120):
        for percent in range(1, 100, 3):
            scales = Stragglers(percent / 100, 2.0).begin(n_workers, 0).scales
            assert (scales == 2).sum() == -(-percent * n_workers // 100)


@pytest.mark.parametrize("times", [Linear(), Exponential((1, 2, 3, 4)), Poisson(40.0)])
def test_straggler_equals_larger_scale(times):
    slowed, plain = Stragglers(0.5, 3.0, times).begin(4, 7), times.begin(4, 7)
    larger = type(times)(tuple(plain.scales * [1, 1, 3, 3])).begin(4, 7)
    for worker in range(4):
        for draw in range(30):
            got, expected = (
                clock.seconds(clock.scales, clock.shape, clock.key, worker, draw, 0.0)
                for clock in (slowed, larger)
            )
            assert got == expected


def test_stragglers_do_not_modify_base_times():
    times = Linear()
    Stragglers(1.0, 3.0, times).begin(4, 0)
    np.testing.assert_array_equal(times.begin(4, 0).scales, [1, 2, 3, 4])


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: Stragglers(-0.1), "Stragglers: share must lie in [0, 1], got -0.1."),
        (lambda: Stragglers(1.5), "Stragglers: share must lie in [0, 1], got 1.5."),
        (lambda: Stragglers(slowdown=0), "Stragglers: slowdown must be finite and > 0, got 0."),
        (
            lambda: Stragglers(slowdown=float("inf")),
            "Stragglers: slowdown must be finite and > 0, got inf.",
        ),
    ],
)
def test_stragglers_out_of_range_are_rejected(error_line, make, text):
    assert error_line(make) == text


@pytest.mark.parametrize("times", [3, None, "linear", Stragglers()])
def test_stragglers_require_scaled_times(error_line, times):
    text = error_line(lambda: Stragglers(times=times), ArgumentTypeError)
    assert text.startswith("Stragglers: times must be worker times with a scale")


@pytest.mark.parametrize("times", [*(kind() for kind in SCALED), Stragglers()])
def test_label_starts_with_name(times: Times):
    assert times.name
    assert times.label.startswith(times.name)


def test_label_contains_parameters():
    assert "0.5" in Uniform(0.5).label
    assert "sqrt" in Uniform("sqrt").label
    assert "sigma=2.5" in LogNormal(1.0, sigma=2.5).label
    label = Stragglers(0.25, 7.0, Linear()).label
    assert all(part in label for part in ("share=0.25", "slowdown=7", "linear"))


@pytest.mark.parametrize("kind", [Fixed, Normal, Poisson])
def test_repr_abbreviates_many_scales(kind):
    times = kind(scale=np.ones(100_000))
    assert repr(times).startswith(f"{kind.__name__}(scale=(1.0, 1.0, ")
    for thing in (times, Stragglers(0.1, 2.0, times)):
        assert len(repr(thing)) < 200
    assert repr(kind(scale="sqrt")).startswith(f"{kind.__name__}(scale='sqrt'")
