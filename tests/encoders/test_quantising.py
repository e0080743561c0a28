"""Encoders that send levels, powers of two, or factors: by hand, and what they declare."""

from __future__ import annotations

import math

import numpy as np
import pytest

import asgrad as ag
from asgrad.encoders import QSGD, Natural, PowerSGD, Quantize, RandK, Sign, TopK
from asgrad.encoders.bit_packing import PACK_SIZE
from asgrad.kernels.random import Purpose, stream_key
from coding import chances, encoded, sent

both_precisions = pytest.mark.parametrize("dtype", [np.float64, np.float32])
QUANTISING = [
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
every = pytest.mark.parametrize("encoder", QUANTISING, ids=str)


def column(*numbers: float) -> np.ndarray:
    """A gradient of one lane."""
    return np.array(numbers, np.float64)[:, None]


def gradients(dim: int, dtype) -> np.ndarray:
    """Three lanes of different sizes."""
    rng = np.random.default_rng(dim)
    return (rng.normal(size=(dim, 3)) * [1.0, 1e-3, 1e5]).astype(dtype)


def test_signs_go_with_the_mean_size():
    """(1 + 2 + 0 + 5)/4 = 2; 0 counts as positive, and so does no tiny negative number."""
    np.testing.assert_array_equal(encoded(Sign(), column(1, -2, 0, -5))[:, 0], [2, -2, 2, -2])
    np.testing.assert_array_equal(encoded(Sign(), column(2, -1e-300))[:, 0], [1, -1])


def test_levels_lie_between_the_least_and_the_largest_of_a_bucket():
    """With 2 bits the unit is 1 of 0 to 3, and 2 of −1 to 5, where 0.5 is at 0.75 and 2 at 1.5."""
    g = column(0, 0.4, 1.6, 3, -1, 0.5, 2, 5)
    np.testing.assert_array_equal(
        encoded(Quantize(2, bucket=4), g)[:, 0], [0, 0, 2, 3, -1, 1, 3, 5]
    )


@pytest.mark.parametrize("bits", [1, 16])
def test_small_gradients_are_quantised_like_others(bits):
    """A power of two changes no bit of what stands in front of it. Equal numbers have no unit."""
    g, encoder = column(-1, 0.3, 0.9, 2, 7, 7, 7, 7), Quantize(bits, bucket=4)
    np.testing.assert_array_equal(encoded(encoder, g)[4:], 7)
    np.testing.assert_array_equal(encoded(encoder, g * 2.0**-60), encoded(encoder, g) * 2.0**-60)


def test_qsgd_rounds_to_multiples_of_the_norm_by_s():
    """‖(3, 4)‖ = ‖(−4, 3)‖ = 5: exact for s = 5; for s = 2 by chance, and smaller with feedback."""
    g = column(3, 4, -4, 3)
    np.testing.assert_allclose(encoded(QSGD(5, bucket=2), g), g, rtol=1e-15)
    wanted = 2.5 * np.floor(g[:, 0] / 2.5 + chances(4))
    np.testing.assert_allclose(encoded(QSGD(2, bucket=2), g)[:, 0], wanted, rtol=1e-15)
    omega = min(2 / 4, math.sqrt(2) / 2)
    found = encoded(QSGD(2, bucket=2, feedback=True), g)[:, 0]
    np.testing.assert_allclose(found, wanted / (1 + omega), rtol=1e-15)


@both_precisions
def test_natural_compression_rounds_to_a_power_of_two_around(dtype):
    """3 = 2 · 1.5 to 2 or 4, alike often; 1.25 to 2 once in four times; a power stays."""
    g = column(3, -1.25, 8, 0, -0.0).astype(dtype)
    found = np.array([encoded(Natural(), g, draw)[:, 0] for draw in range(2000)])
    assert set(found[:, 0]) == {2, 4}
    assert set(found[:, 1]) == {-1, -2}
    assert abs((found[:, 0] == 4).mean() - 0.5) < 5 * 0.5 / math.sqrt(2000)
    assert abs((found[:, 1] == -2).mean() - 0.25) < 5 * 0.44 / math.sqrt(2000)
    np.testing.assert_array_equal(found[:, 2:], np.tile([8, 0, 0], (2000, 1)))


@both_precisions
@pytest.mark.parametrize("dim", [1, 6, 33, 2 * PACK_SIZE + 7])
@every
def test_a_code_is_as_long_as_declared_and_comes_back_to_the_bit(encoder, dim, dtype):
    """And a lane is that of the lane alone."""
    g = gradients(dim, dtype)
    out, code, fitted = sent(encoder, g)
    assert len(code) == fitted.n_bytes(dim, g.itemsize) == encoder.n_bytes(dim, g.itemsize)
    assert fitted.unpack(code, dim, g.dtype.name).tobytes() == out[:, 2].tobytes()
    for lane in range(3):
        alone = encoded(encoder, g[:, lane : lane + 1])
        assert alone.tobytes() == out[:, lane].tobytes()


def test_levels_may_be_numbers_of_numpy():
    """As a sweep over an array has them."""
    for kind, number in ((Quantize, 4), (QSGD, 7)):
        assert kind(np.int16(number)).n_bytes(99, 4) == kind(number).n_bytes(99, 4)


def test_bits_a_number_are_those_of_the_formulas():
    """One and a mean; four, and two numbers a bucket of 1024 (CGX); 9 and 12 of a power of two."""
    d = 2**20
    assert 8 * Sign().n_bytes(d, 4) == d + 32
    assert 8 * Quantize(4).n_bytes(d, 4) == d * (4 + 2 * 32 / 1024)
    assert 8 * QSGD(7).n_bytes(d, 4) == d * (4 + 32 / 512)
    assert [8 * Natural().n_bytes(d, size) / d for size in (4, 8)] == [9, 12]


@both_precisions
@every
def test_zero_stays_and_what_blew_up_is_seen(encoder, dtype):
    """In its own lane, and bucket."""
    assert not encoded(encoder, np.zeros((50, 2), dtype)).any()
    g = gradients(50, dtype)
    wanted = encoded(encoder, g)
    for poison in (np.nan, np.inf, -np.inf):
        ill = g.copy()
        ill[17, 1] = poison
        found = encoded(encoder, ill)
        assert not np.isfinite(found[17, 1])
        np.testing.assert_array_equal(found[:, [0, 2]], wanted[:, [0, 2]])


DECLARING = [*QUANTISING[:-1], PowerSGD(2, reuse=False), Quantize(4, bucket=4), QSGD(9),
             QSGD(2, feedback=True), TopK(k=1), RandK(k=1), RandK(k=1, unbiased=False)]  # fmt: skip


@both_precisions
@pytest.mark.parametrize("encoder", DECLARING, ids=str)
def test_the_size_of_a_gradient_changes_nothing(encoder, dtype):
    """C(2^a g) = 2^a C(g) to the bit, as long as floats have room for either."""
    g = gradients(40, dtype)[:, :1]
    most = np.finfo(dtype).maxexp - 30
    for power in (-most, -most // 2, most // 2, most):
        factor = dtype(2.0) ** dtype(power)
        np.testing.assert_array_equal(encoded(encoder, g * factor), encoded(encoder, g) * factor)


@pytest.mark.parametrize(
    "workers", [ag.Threads(), ag.Virtual("linear"), ag.SharedMemory()], ids=str
)
def test_what_is_too_large_for_a_code_is_refused(workers):
    """‖g‖ is beyond the largest float: the run ends, with the model that it had."""
    problem = ag.problems.Quadratic(np.ones(9), n_workers=2)
    x0 = np.full(9, 1.5e308)
    limits = {"steps": 50, "max_nonfinite": 3, "evaluate_every": None}  # f(x_0) would end it first
    run = ag.train(problem, "pure+qsgd:1", 1.0, x0=x0, workers=workers, **limits)
    assert (run.status, run.n_refused) == ("diverged", 4)
    np.testing.assert_array_equal(run.model, x0)


class OnceTooLarge(ag.Problem):
    """∇f = 1 but for one gradient, of which the sum of all numbers is beyond the largest float."""

    n_workers, dim = 1, 9

    def gradient(self, x, worker, draw=0, rng=None):
        return np.full(9, 1e308 if draw == 3 else 1.0)

    def full_gradient(self, x):
        return np.ones(9)

    def loss(self, x):
        return x.sum()


@pytest.mark.parametrize("workers", [ag.Threads(), ag.Virtual("linear")], ids=str)
def test_feedback_forgets_what_was_too_large(workers):
    run = ag.train(
        OnceTooLarge(),
        "pure+sign:feedback=true",
        0.5,
        steps=8,
        workers=workers,
        evaluate_every=None,
    )
    assert run.n_refused == 1
    np.testing.assert_array_equal(run.model, np.full(9, -4.0))


def test_a_matrix_of_low_rank_is_sent_whole_and_others_nearly_once_q_is_known():
    """By Eckart and Young nothing of rank 2 is nearer than the two largest singular values."""
    rng = np.random.default_rng(1)
    shapes, thin = ((12, 3, 5), (7,)), rng.normal(size=(12, 2)) @ rng.normal(size=(2, 15))
    g = np.append(thin, rng.normal(size=7))[:, None]
    for rank in (2, 4):
        out, code, _ = sent(PowerSGD(rank), g, shapes=shapes)
        np.testing.assert_allclose(out, g, atol=1e-13)
        assert len(code) == 8 * (rank * (12 + 15) + 7)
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
    """∇f = x: a matrix of 1200 numbers, its bias, and a small matrix."""

    n_workers, dim = 2, 1255
    shapes = ((30, 40), (40,), (3, 5))

    def gradient(self, x, worker, draw=0, rng=None):
        return x

    def loss(self, x):
        return float(x @ x) / 2

    def full_gradient(self, x):
        return x


def test_tensors_are_coded_by_themselves_and_small_ones_are_left_alone():
    """The bucket ends with the matrix; 55 numbers of 8 bytes follow its code. Signs have three
    means."""
    shapes, g = Layered.shapes, gradients(1255, np.float64)[:, :1]
    out, code, fitted = sent(Quantize(bucket=1000), g, shapes=shapes)
    np.testing.assert_array_equal(out[:1200], encoded(Quantize(bucket=1000), g[:1200]))
    np.testing.assert_array_equal(out[1200:], g[1200:])
    assert len(code) == fitted.n_bytes(1255, 8) == 2 * 16 + (1024 + 224) // 2 + 55 * 8
    assert fitted.unpack(code, 1255, "float64").tobytes() == out.tobytes()
    signs = encoded(Sign(), g, shapes=shapes)
    assert len(np.unique(abs(signs))) == 3
    assert Sign().fitted(1255, shapes).contraction(1255) == 1 - 1 / 1200


def test_runs_go_by_the_shapes_that_a_problem_has(refused):
    problem, x0 = Layered(), np.random.default_rng(0).normal(size=1255)
    run = ag.train(problem, "pure+quantize:1", 1.0, x0=x0, steps=1, evaluate_every=None)
    assert not run.model[1200:].any()
    assert run.model[:1200].any()
    again = ag.replay(run.trace, problem, 1.0, x0=x0)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    problem.shapes = ((30, 40), (40,))
    said = refused(lambda: ag.train(problem, "pure", 0.1, steps=1))
    assert said == "Layered: shapes must hold the model's 1255 numbers, got tensors of 1240."
    problem.shapes = (30, 40)
    said = refused(lambda: ag.train(problem, "pure", 0.1, steps=1))
    assert said.startswith("Layered: shapes must hold one tuple for each tensor of a model")


@pytest.mark.parametrize("rounding", ["nearest", "stochastic"])
def test_an_all_reduce_quantises_twice(rounding):
    """Two workers at x_0 = 0: −C((C(g_0) + C(g_1))/2); live as in a replay, also from a table."""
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


def test_links_carry_the_code():
    """At 100 bytes a second: a model of 40 numbers, a second of work, 8 bytes and 40 bits in two
    words."""
    trace = ag.simulate("pure+sign", "fixed+links:bandwidth=100,size=320", n_workers=1, steps=1)
    assert trace.jobs.arrival_time[0] == pytest.approx(3.2 + 1 + 0.16)


@pytest.mark.parametrize("make", [Quantize, QSGD])
def test_small_integers_of_numpy_do_not_overflow(make):
    g = gradients(50, np.float64)
    assert np.array_equal(encoded(make(np.int8(8)), g), encoded(make(8), g))
    assert make(np.int8(100 if make is QSGD else 8)).top == (200 if make is QSGD else 255)


@pytest.mark.parametrize(
    ("made", "text"),
    [
        (lambda: Quantize(0), "Quantize: bits must be an integer >= 1, got 0."),
        (lambda: Quantize(bucket=0), "Quantize: bucket must be an integer >= 1, got 0."),
        (lambda: Quantize(17), "Quantize: bits must be an integer <= 16, got 17."),
        (lambda: QSGD(0), "QSGD: levels must be an integer >= 1, got 0."),
        (lambda: Sign(2), "Sign: feedback must be true or false, got 2."),
    ],
)
def test_what_cannot_be_is_refused(refused, made, text):
    assert refused(made) == text
