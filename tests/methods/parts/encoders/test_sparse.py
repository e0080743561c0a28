"""TopK and RandK, compared with NumPy, and their payloads."""

from __future__ import annotations

import itertools
from collections import Counter

import numpy as np
import pytest
from scipy.stats import chisquare

import asgrad as ag
from asgrad.encoders import Clip, RandK, TopK
from support.encoder_calls import encode_and_pack, encoded

pytestmark = pytest.mark.slow

both_precisions = pytest.mark.parametrize("dtype", [np.float64, np.float32])


def largest(g: np.ndarray, k: int) -> np.ndarray:
    """Keep the k largest magnitudes; NaN is the largest, and ties go to the lower index."""
    indices = np.lexsort((np.arange(g.size), -np.abs(g), ~np.isnan(g)))[:k]
    out = np.zeros_like(g)
    out[indices] = g[indices]
    return out


def gradients(kind: str, dim: int, dtype) -> np.ndarray:
    """Return three lanes of test values of the given kind."""
    rng = np.random.default_rng(dim)
    g = rng.normal(size=(dim, 3))
    if kind == "ties":
        g = np.round(g)
    elif kind == "zeros":
        g[rng.random(g.shape) < 0.99] = 0.0
    elif kind == "sizes":
        most = 300 if dtype == np.float64 else 37
        g = np.sign(g) * 10.0 ** rng.uniform(-most, most, g.shape)
    elif kind == "diverged":
        g[rng.random(g.shape) < 0.1] = np.nan
    elif kind == "sorted":
        g = np.sort(np.abs(g), axis=0)[::-1]
    return np.ascontiguousarray(g, dtype)


@both_precisions
@pytest.mark.parametrize("kind", ["normal", "ties", "zeros", "sizes", "diverged", "sorted"])
@pytest.mark.parametrize("dim", [1, 2, 50, 4096, 9001])
def test_top_k_matches_reference(kind, dim, dtype):
    """Dimensions above 4096 exercise the sampled threshold estimate."""
    g = gradients(kind, dim, dtype)
    for k in sorted({1, max(1, dim // 100), max(1, dim // 3), dim}):
        actual = encoded(TopK(k=k), g)
        assert actual.dtype == dtype
        for lane in range(3):
            expected = largest(g[:, lane], k)
            np.testing.assert_array_equal(actual[:, lane], expected)
            alone = encoded(TopK(k=k), g[:, lane : lane + 1].copy())
            np.testing.assert_array_equal(alone[:, 0], expected)


@pytest.mark.soak
def test_top_k_matches_reference_on_random_inputs():
    rng = np.random.default_rng()
    for _ in range(10_000):
        kind = rng.choice(["normal", "ties", "zeros", "sizes", "diverged", "sorted"])
        dim, dtype = int(rng.integers(1, 60_000)), rng.choice([np.float64, np.float32])
        k = max(1, int(dim * 10 ** rng.uniform(-4, 0)))
        g = gradients(kind, dim, dtype)[:, :1]
        out, payload, encoder = encode_and_pack(TopK(k=k), g)
        np.testing.assert_array_equal(out[:, 0], largest(g[:, 0], k), err_msg=f"{kind} {dim} {k}")
        assert len(payload) <= encoder.n_bytes(dim, g.itemsize)
        assert encoder.unpack(payload, dim, g.dtype.name).tobytes() == out.tobytes()


@pytest.mark.parametrize(
    ("rest", "k"),
    [
        ([1.0], 20),  # too few exceed the estimate; ties go to the lower index
        ([1.0], 4098),  # the estimate exceeds the k-th largest value
        ([1.0, 0.5, 0.25], 4098),
        ([0.0], 4200),
        ([np.nan], 20),  # dropping NaN would hide divergence
        ([np.nan], 4200),
    ],
)
def test_top_k_recovers_from_bad_estimate(rest, k):
    """The sample sees only the even indices, which are all 2."""
    g = np.resize(rest, 8192)[:, None]
    g[::2] = 2.0
    g[1] = 3.0
    np.testing.assert_array_equal(encoded(TopK(k=k), g)[:, 0], largest(g[:, 0], k))


def test_rand_k_samples_uniformly():
    """Chi-square test on the ten pairs out of five coordinates."""
    g = np.arange(1.0, 6.0)[:, None]
    selections = [tuple(np.flatnonzero(encoded(RandK(k=2), g, draw)[:, 0])) for draw in range(3000)]
    counts = Counter(selections)
    assert set(counts) == set(itertools.combinations(range(5), 2))
    assert chisquare(list(counts.values())).pvalue > 1e-3
    assert selections[0] == tuple(np.flatnonzero(encoded(RandK(k=2), g, 0)[:, 0]))


@both_precisions
def test_rand_k_shares_indices_and_scales(dtype):
    g = gradients("normal", 12, dtype)
    actual = encoded(RandK(k=3), g)
    selected = actual[:, 0] != 0
    assert selected.sum() == 3
    np.testing.assert_array_equal(actual[selected], g[selected] * dtype(4))
    assert not actual[~selected].any()
    for plain in (RandK(k=3, unbiased=False), RandK(k=3, feedback=True)):
        np.testing.assert_array_equal(encoded(plain, g)[selected], g[selected])


def test_rand_k_mean_and_variance():
    """Over all pairs, E C(g) = g and E‖C(g) − g‖² = (d/K − 1) ‖g‖²."""
    g = np.array([[1.0], [-2.0], [0.5], [3.0]])
    outputs = {}
    for draw in range(400):
        payload = encoded(RandK(k=2), g, draw)
        outputs[tuple(np.flatnonzero(payload[:, 0]))] = payload
    assert len(outputs) == 6
    actual = np.array(list(outputs.values()))
    np.testing.assert_allclose(actual.mean(axis=0), g, rtol=1e-15)
    error = np.mean(np.sum((actual - g) ** 2, axis=(1, 2)))
    assert np.isclose(error, RandK(k=2).variance(4) * np.sum(g**2), rtol=1e-14)


def test_top_k_contraction():
    """The bound is tight if all values are equal."""
    g = np.ones((10, 1))
    error = np.sum((encoded(TopK(k=3), g) - g) ** 2)
    assert np.isclose(error, TopK(k=3).contraction(10) * np.sum(g**2))
    assert TopK(share=0.3).contraction(10) == RandK(k=3, unbiased=False).contraction(10) == 0.7
    assert np.isnan(TopK().variance(10))
    assert np.isnan(RandK().contraction(10))
    assert np.isnan(Clip().contraction(10))
    assert RandK(share=0.25).variance(8) == 3


@pytest.mark.parametrize(
    ("encoder", "dim", "kept"),
    [(TopK(), 1000, 10), (TopK(), 7, 1), (TopK(share=0.5), 5, 3), (RandK(k=4), 4, 4)],
)
def test_kept_count_and_payload_size(encoder, dim, kept):
    assert encoder.n_kept(dim) == kept
    assert encoder.n_bytes(dim, 8) == 12 * kept
    assert encoder.n_bytes(dim, 4) == 8 * kept
    g = np.random.default_rng(0).normal(size=(dim, 1))
    assert np.count_nonzero(encoded(encoder, g)) == kept
    assert Clip().n_bytes(dim, 4) == 4 * dim


@both_precisions
def test_payload_round_trip(dtype):
    """Includes −0 and the smallest subnormal value."""
    g = np.zeros((100, 1), dtype)
    g[[0, 5, 99, 40], 0] = [-0.0, np.nextafter(dtype(0), dtype(1)), -7.5, 1e30]
    for unfitted in (TopK(k=4), TopK(k=9), TopK(share=1), RandK(k=3), RandK(share=1)):
        out, payload, encoder = encode_and_pack(unfitted, g)
        assert len(payload) == encoder.n_bytes(100, g.itemsize)
        assert encoder.unpack(payload, 100, g.dtype.name).tobytes() == out.tobytes()


@pytest.mark.parametrize(
    ("construct", "text"),
    [
        (lambda: TopK(share=0), "TopK: share must be finite and > 0, got 0."),
        (lambda: TopK(share=1.5), "TopK: share must lie in (0, 1], got 1.5."),
        (lambda: RandK(k=0), "RandK: k must be an integer >= 1, got 0."),
        (lambda: RandK(0.1, 3), "RandK: pass either share or k, not both, got share=0.1 and k=3."),
        (lambda: TopK(feedback=1), "TopK: feedback must be true or false, got 1."),
        (
            lambda: ag.replay(
                ag.simulate("pure", "fixed", n_workers=1, steps=1),
                ag.problems.Tridiagonal(4, n_workers=1),
                0.1,
                recipe="top-k:k=5",
            ),
            "TopK: k must be at most 4 (the model dimension), got 5.",
        ),
        (lambda: RandK(unbiased=2), "RandK: unbiased must be true or false, got 2."),
    ],
)
def test_rejects_invalid_parameters(error_line, construct, text):
    assert error_line(construct) == text


def test_rejects_unbiased_with_feedback(error_line):
    """The residual e − (d/K) e would grow, so feedback disables scaling by default."""
    message = error_line(lambda: RandK(feedback=True, unbiased=True))
    assert message.startswith("RandK: unbiased must be false with feedback")
    assert not RandK(feedback=True).is_unbiased


@pytest.mark.parametrize("first", [0.0, 3.0])
def test_payload_is_padded_to_k(first):
    """K = 900 of 9001 values, but only about 75 are nonzero."""
    encoder, g = TopK(share=0.1), np.zeros((9001, 1))
    g[0], g[100:7600:100] = first, 1.0
    compressed, scratch = g.copy(), np.zeros(encoder.n_scratch(9001), np.int64)
    TopK.kernel(encoder.parameters(), compressed, 0, 0, 0, np.zeros((0, 9001, 1)), scratch)
    payload = encoder.pack(compressed, scratch)
    assert len(payload) == encoder.n_bytes(9001, 8) == 900 * 12
    assert np.array_equal(encoder.unpack(payload, 9001, "float64"), g)
