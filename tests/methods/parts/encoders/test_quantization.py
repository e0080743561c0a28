"""Quantizing and low-rank encoders: hand-computed results and declared properties."""

from __future__ import annotations

import math

import numpy as np
import pytest

import asgrad as ag
from asgrad.encoders import QSGD, Natural, PowerSGD, Quantize, RandK, Sign, TopK
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.parts.encoders.bit_packing import PACK_SIZE
from support.encoder_calls import encode_and_pack, encoded, rounding_noise

pytestmark = pytest.mark.slow

both_precisions = pytest.mark.parametrize("dtype", [np.float64, np.float32])
QUANTIZERS = [
    Sign(),
    QSGD(),
    QSGD(1, bucket=None),
    QSGD(7, bucket=3, feedback=True),
    Quantize(),
    Quantize(8, bucket=5),
    Quantize(3, bucket=40, rounding="stochastic"),
    Natural(),
    PowerSGD(2),
]
every_quantizer = pytest.mark.parametrize("encoder", QUANTIZERS, ids=str)


def column(*numbers: float) -> np.ndarray:
    """Return a single-lane gradient."""
    return np.array(numbers, np.float64)[:, None]


def gradients(dim: int, dtype) -> np.ndarray:
    """Return three lanes with different scales."""
    rng = np.random.default_rng(dim)
    return (rng.normal(size=(dim, 3)) * [1.0, 1e-3, 1e5]).astype(dtype)


def test_sign_scales_by_mean_magnitude():
    """The scale is (1 + 2 + 0 + 5)/4 = 2. Zero is positive; a tiny negative value is not."""
    np.testing.assert_array_equal(encoded(Sign(), column(1, -2, 0, -5))[:, 0], [2, -2, 2, -2])
    np.testing.assert_array_equal(encoded(Sign(), column(2, -1e-300))[:, 0], [1, -1])


def test_quantize_by_hand():
    """With 2 bits, the unit is 1 for the range [0, 3] and 2 for [−1, 5]."""
    g = column(0, 0.4, 1.6, 3, -1, 0.5, 2, 5)
    np.testing.assert_array_equal(
        encoded(Quantize(2, bucket=4), g)[:, 0], [0, 0, 2, 3, -1, 1, 3, 5]
    )


@pytest.mark.parametrize("bits", [1, 16])
def test_quantize_handles_small_gradients(bits):
    """Scaling by a power of two is exact, and a constant bucket is preserved."""
    g, encoder = column(-1, 0.3, 0.9, 2, 7, 7, 7, 7), Quantize(bits, bucket=4)
    np.testing.assert_array_equal(encoded(encoder, g)[4:], 7)
    np.testing.assert_array_equal(encoded(encoder, g * 2.0**-60), encoded(encoder, g) * 2.0**-60)


def test_qsgd_by_hand():
    """Both buckets have norm 5: exact for s = 5, stochastic for s = 2, scaled with feedback."""
    g = column(3, 4, -4, 3)
    np.testing.assert_allclose(encoded(QSGD(5, bucket=2), g), g, rtol=1e-15)
    expected = 2.5 * np.floor(g[:, 0] / 2.5 + rounding_noise(4))
    np.testing.assert_allclose(encoded(QSGD(2, bucket=2), g)[:, 0], expected, rtol=1e-15)
    omega = min(2 / 4, math.sqrt(2) / 2)
    actual = encoded(QSGD(2, bucket=2, feedback=True), g)[:, 0]
    np.testing.assert_allclose(actual, expected / (1 + omega), rtol=1e-15)


@both_precisions
def test_natural_rounds_to_powers_of_two(dtype):
    """3 rounds up with probability 1/2 and 1.25 with 1/4; powers of two are unchanged."""
    g = column(3, -1.25, 8, 0, -0.0).astype(dtype)
    actual = np.array([encoded(Natural(), g, draw)[:, 0] for draw in range(2000)])
    assert set(actual[:, 0]) == {2, 4}
    assert set(actual[:, 1]) == {-1, -2}
    assert abs((actual[:, 0] == 4).mean() - 0.5) < 5 * 0.5 / math.sqrt(2000)
    assert abs((actual[:, 1] == -2).mean() - 0.25) < 5 * 0.44 / math.sqrt(2000)
    np.testing.assert_array_equal(actual[:, 2:], np.tile([8, 0, 0], (2000, 1)))


@both_precisions
@pytest.mark.parametrize("dim", [1, 6, 33, 2 * PACK_SIZE + 7])
@every_quantizer
def test_payload_size_and_round_trip(encoder, dim, dtype):
    """Also checks that lanes are independent."""
    g = gradients(dim, dtype)
    out, payload, fitted = encode_and_pack(encoder, g)
    assert len(payload) == fitted.n_bytes(dim, g.itemsize) == encoder.n_bytes(dim, g.itemsize)
    assert fitted.unpack(payload, dim, g.dtype.name).tobytes() == out[:, 2].tobytes()
    for lane in range(3):
        alone = encoded(encoder, g[:, lane : lane + 1])
        assert alone.tobytes() == out[:, lane].tobytes()


def test_accepts_numpy_integers():
    for kind, number in ((Quantize, 4), (QSGD, 7)):
        assert kind(np.int16(number)).n_bytes(99, 4) == kind(number).n_bytes(99, 4)


def test_bits_per_value():
    d = 2**20
    assert 8 * Sign().n_bytes(d, 4) == d + 32
    assert 8 * Quantize(4).n_bytes(d, 4) == d * (4 + 2 * 32 / 1024)
    assert 8 * QSGD(7).n_bytes(d, 4) == d * (4 + 32 / 512)
    assert [8 * Natural().n_bytes(d, size) / d for size in (4, 8)] == [9, 12]


@both_precisions
@every_quantizer
def test_preserves_zero_and_nonfinite(encoder, dtype):
    """A non-finite value does not affect other lanes."""
    assert not encoded(encoder, np.zeros((50, 2), dtype)).any()
    g = gradients(50, dtype)
    expected = encoded(encoder, g)
    for bad_value in (np.nan, np.inf, -np.inf):
        corrupted = g.copy()
        corrupted[17, 1] = bad_value
        actual = encoded(encoder, corrupted)
        assert not np.isfinite(actual[17, 1])
        np.testing.assert_array_equal(actual[:, [0, 2]], expected[:, [0, 2]])


WITH_BOUNDS = [*QUANTIZERS[:-1], PowerSGD(2, reuse=False), Quantize(4, bucket=4), QSGD(9),
             QSGD(2, feedback=True), TopK(k=1), RandK(k=1), RandK(k=1, unbiased=False)]  # fmt: skip


@both_precisions
@pytest.mark.parametrize("encoder", WITH_BOUNDS, ids=str)
def test_scale_equivariance(encoder, dtype):
    """C(2^a g) = 2^a C(g) bitwise, barring overflow and underflow."""
    g = gradients(40, dtype)[:, :1]
    most = np.finfo(dtype).maxexp - 30
    for power in (-most, -most // 2, most // 2, most):
        factor = dtype(2.0) ** dtype(power)
        np.testing.assert_array_equal(encoded(encoder, g * factor), encoded(encoder, g) * factor)


@pytest.mark.parametrize(
    "workers", [ag.Threads(), ag.Virtual("linear"), ag.SharedMemory()], ids=str
)
def test_rejects_gradient_with_overflowing_norm(workers):
    """The run stops as diverged, with its model unchanged."""
    problem = ag.problems.Quadratic(np.ones(9), n_workers=2)
    x0 = np.full(9, 1.5e308)
    # evaluating f(x_0) would stop it first
    limits = {"steps": 50, "max_nonfinite": 3, "evaluate_every": None}
    run = ag.train(problem, "pure+qsgd:1", 1.0, x0=x0, workers=workers, **limits)
    assert (run.status, run.n_nonfinite) == ("diverged", 4)
    np.testing.assert_array_equal(run.model, x0)


class OnceTooLarge(ag.Problem):
    """∇f = 1, except for one gradient whose sum overflows."""

    n_workers, dim = 1, 9

    def gradient(self, x, worker, draw=0, rng=None):
        return np.full(9, 1e308 if draw == 3 else 1.0)

    def full_gradient(self, x):
        return np.ones(9)

    def loss(self, x):
        return x.sum()


@pytest.mark.parametrize("workers", [ag.Threads(), ag.Virtual("linear")], ids=str)
def test_feedback_discards_overflowing_gradient(workers):
    run = ag.train(
        OnceTooLarge(),
        "pure+sign:feedback=true",
        0.5,
        steps=8,
        workers=workers,
        evaluate_every=None,
    )
    assert run.n_nonfinite == 1
    np.testing.assert_array_equal(run.model, np.full(9, -4.0))


def test_power_sgd_finds_best_approximation():
    """Low-rank matrices are exact; otherwise warm starts converge to the truncated SVD."""
    rng = np.random.default_rng(1)
    shapes, thin = ((12, 3, 5), (7,)), rng.normal(size=(12, 2)) @ rng.normal(size=(2, 15))
    g = np.append(thin, rng.normal(size=7))[:, None]
    for rank in (2, 4):
        out, payload, _ = encode_and_pack(PowerSGD(rank), g, shapes=shapes)
        np.testing.assert_allclose(out, g, atol=1e-13)
        assert len(payload) == 8 * (rank * (12 + 15) + 7)
    u, sizes, v = np.linalg.svd(rng.normal(size=(12, 15)), full_matrices=False)
    sizes[2:] *= 0.3
    m = (u * sizes) @ v
    encoder = PowerSGD(2).fitted(180, ((12, 15),))
    memory, scratch = np.zeros((1, 180, 1)), np.zeros(encoder.n_scratch(180), np.int64)
    for draw in range(60):
        out = m.reshape(180, 1).copy()
        type(encoder).kernel(encoder.parameters(), out, 0, draw, 0, memory, scratch)
    np.testing.assert_allclose(out.reshape(12, 15), (u * sizes)[:, :2] @ v[:2], atol=1e-6)


class Layered(ag.Problem):
    """∇f = x, for a 1200-element matrix, its bias and a small matrix."""

    n_workers, dim = 2, 1255
    shapes = ((30, 40), (40,), (3, 5))

    def gradient(self, x, worker, draw=0, rng=None):
        return x

    def loss(self, x):
        return float(x @ x) / 2

    def full_gradient(self, x):
        return x


def test_tensors_are_encoded_separately():
    """Buckets end with the matrix, 55 values stay uncompressed, and Sign has three scales."""
    shapes, g = Layered.shapes, gradients(1255, np.float64)[:, :1]
    out, payload, fitted = encode_and_pack(Quantize(bucket=1000), g, shapes=shapes)
    np.testing.assert_array_equal(out[:1200], encoded(Quantize(bucket=1000), g[:1200]))
    np.testing.assert_array_equal(out[1200:], g[1200:])
    assert len(payload) == fitted.n_bytes(1255, 8) == 2 * 16 + (1024 + 224) // 2 + 55 * 8
    assert fitted.unpack(payload, 1255, "float64").tobytes() == out.tobytes()
    signs = encoded(Sign(), g, shapes=shapes)
    assert len(np.unique(abs(signs))) == 3
    assert Sign().fitted(1255, shapes).contraction(1255) == 1 - 1 / 1200


def test_run_uses_problem_shapes(error_line):
    problem, x0 = Layered(), np.random.default_rng(0).normal(size=1255)
    run = ag.train(problem, "pure+quantize:1", 1.0, x0=x0, steps=1, evaluate_every=None)
    assert not run.model[1200:].any()
    assert run.model[:1200].any()
    again = ag.replay(run.trace, problem, 1.0, x0=x0)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    problem.shapes = ((30, 40), (40,))
    message = error_line(lambda: ag.train(problem, "pure", 0.1, steps=1))
    assert message == "Layered: the sizes in shapes must add up to dim = 1255, got 1240."
    problem.shapes = (30, 40)
    message = error_line(lambda: ag.train(problem, "pure", 0.1, steps=1))
    assert message.startswith("Layered: shapes must hold one tuple per model tensor")


@pytest.mark.parametrize("rounding", ["nearest", "stochastic"])
def test_quantize_twice(rounding):
    """One step from 0 gives −C((C(g_0) + C(g_1))/2); training and replay agree."""
    problem = ag.problems.Quadratic(np.ones(9), n_workers=2, heterogeneity=1.0, noise=1.0)
    encoder = Quantize(3, rounding=rounding, twice=True)
    options = {"x0": np.zeros(9), "seed": 3}
    for method, steps in (("sync", 1), ("sync", 7), ("ringleader", 7)):
        run = ag.train(
            problem, (method, encoder), 1.0, steps=steps, workers=ag.Virtual("linear"), **options
        )
        again = ag.replay(run.trace, problem, 1.0, x0=np.zeros(9))
        np.testing.assert_array_equal(again.models[:, 0], run.model)
        if steps == 1 and rounding == "nearest":
            key = stream_key(3, Purpose.GRADIENT)
            g = [problem.gradient(np.zeros(9), worker, key=key)[:, None] for worker in (0, 1)]
            mean = (encoded(encoder, g[0]) + encoded(encoder, g[1])) / 2
            np.testing.assert_allclose(run.model, -encoded(encoder, mean)[:, 0], rtol=1e-12)


def test_links_carry_compressed_payload():
    """At 100 B/s: 320 B down, 1 s of work, and 16 B up (a scale and two 32-bit words)."""
    trace = ag.simulate("pure+sign", "fixed+links:bandwidth=100,size=320", n_workers=1, steps=1)
    assert trace.jobs.arrival_time[0] == pytest.approx(3.2 + 1 + 0.16)


@pytest.mark.parametrize("make", [Quantize, QSGD])
def test_numpy_int8_does_not_overflow(make):
    g = gradients(50, np.float64)
    assert np.array_equal(encoded(make(np.int8(8)), g), encoded(make(8), g))
    assert make(np.int8(100 if make is QSGD else 8)).top == (200 if make is QSGD else 255)


@pytest.mark.parametrize(
    ("construct", "text"),
    [
        (lambda: Quantize(0), "Quantize: bits must be an integer >= 1, got 0."),
        (lambda: Quantize(bucket=0), "Quantize: bucket must be an integer >= 1, got 0."),
        (lambda: Quantize(17), "Quantize: bits must be an integer <= 16, got 17."),
        (lambda: QSGD(0), "QSGD: levels must be an integer >= 1, got 0."),
        (lambda: Sign(2), "Sign: feedback must be true or false, got 2."),
    ],
)
def test_rejects_invalid_parameters(error_line, construct, text):
    assert error_line(construct) == text
