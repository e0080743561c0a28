"""Tests of the compilation decorators and the shared vector kernels."""

from __future__ import annotations

import math
import pickle
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal, localcontext
from threading import Barrier

import numpy as np
import pytest
from numba import types
from numba.core import event
from numba.core.errors import TypingError

from asgrad.errors import AsgradError
from asgrad.kernels import (
    KernelPointer,
    KernelPointerType,
    compiled,
    inlined,
    is_compiled,
    precompile,
)
from asgrad.kernels.vectors import (
    add_scaled,
    copy_columns,
    exp_nonpositive,
    flattened,
    is_finite,
    new_norm_buffer,
    prefetch,
    prefetch_once,
    repeat,
    scale_columns,
    squared_distances,
    squared_norms,
)

pytestmark = pytest.mark.slow


def test_exp_meets_documented_accuracy():
    rng = np.random.default_rng(1)
    points = [0.0, -1e-300, -1e-17, -1e-8, -np.log(2.0) / 2, -np.log(2.0), -707.99, -708.0]
    points += list(-rng.exponential(3.0, 300)) + list(-rng.uniform(0.0, 708.0, 300))
    with localcontext() as context:
        context.prec = 40
        for x in map(float, points):
            exact = Decimal(x).exp()
            error = abs(Decimal(exp_nonpositive(x)) - exact) / exact
            assert error < Decimal("4e-16"), x


def test_exp_edge_cases():
    assert exp_nonpositive(0.0) == 1.0
    assert exp_nonpositive(-0.0) == 1.0
    smallest = exp_nonpositive(-708.0)
    assert 0.0 < smallest < 4e-308
    assert exp_nonpositive(-1e4) == smallest
    assert exp_nonpositive(-np.inf) == smallest
    assert np.isnan(exp_nonpositive(np.nan))


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("n_lanes", [1, 2, 5])
def test_add_scaled_matches_numpy(dtype, n_lanes):
    rng = np.random.default_rng(n_lanes)
    out, v = (rng.normal(size=(37, n_lanes)).astype(dtype) for _ in range(2))
    scale = rng.normal(size=n_lanes).astype(dtype)
    expected = out + scale * v
    original = v.copy()
    add_scaled(out, scale, v)
    np.testing.assert_array_equal(out, expected, strict=True)
    np.testing.assert_array_equal(v, original)


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("scale", [[1.0], [0.3], [1.0, 1.0], [0.3, 0.3], [0.3, 1.0, -2.0]])
def test_multiply_matches_numpy(dtype, scale):
    out = np.random.default_rng(1).normal(size=(37, len(scale))).astype(dtype)
    factors = np.array(scale, dtype)
    expected = out * factors
    scale_columns(out, factors)
    np.testing.assert_array_equal(out, expected, strict=True)


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("n_lanes", [1, 2, 3, 8, 10, 32])
def test_squared_norms_match_fsum_per_lane(dtype, n_lanes):
    """Sizes with and without a SIMD remainder, starting from a dirty buffer."""
    sums = new_norm_buffer(n_lanes)
    for dim in (1, 7, 8, 15, 16, 41, 200):
        x, y = (np.random.default_rng(dim + k).normal(size=(dim, n_lanes)) for k in range(2))
        x, y = x.astype(dtype), y.astype(dtype)
        for function, operands in ((squared_norms, (x,)), (squared_distances, (x, y))):
            sums[:] = np.nan
            function(*operands, sums)
            difference = x.astype(float) - (y.astype(float) if len(operands) > 1 else 0)
            expected = [math.fsum(column**2) for column in difference.T]
            np.testing.assert_allclose(sums[:n_lanes], expected, rtol=1e-14)
    run = np.arange(20.0, dtype=dtype)
    squared_norms(run, sums := new_norm_buffer(1))
    assert sums[0] == 2470


@pytest.mark.parametrize("size", [3, 6, 21, 48])
def test_repeat_stays_within_output(size):
    out = np.zeros(size + 1)
    repeat(out[:size], np.array([1.0, 2.0, 3.0]))
    assert out.tolist() == [1.0, 2.0, 3.0] * (size // 3) + [0.0]


def test_copy_columns_leaves_other_columns():
    x = np.arange(6.0).reshape(3, 2)
    out = np.full((3, 5), -1.0)
    copy_columns(out, 2, x)
    np.testing.assert_array_equal(out[:, 2:4], x)
    assert (out[:, [0, 1, 4]] == -1.0).all()


@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_is_finite_detects_nan_and_infinity(dtype):
    values = np.full((9, 1), np.finfo(dtype).max, dtype)  # their sum overflows
    values[4] = np.finfo(dtype).smallest_subnormal
    assert is_finite(values)
    for nonfinite in (np.nan, np.inf, -np.inf):
        for i in range(values.size):
            changed = values.copy()
            changed[i] = nonfinite
            assert not is_finite(changed)


def test_prefetch_has_no_effect_at_any_index():
    @compiled(types.void(types.float64[::1], types.int64))
    def call_prefetch(array, index):
        prefetch(array, index)

    @compiled(types.void(types.float64[::1], types.int64, types.int64))
    def call_prefetch_once(array, begin, end):
        prefetch_once(array, begin, end)

    array = np.arange(8.0)
    for index in (0, 7, 8, 2**40):
        for call in (call_prefetch, call_prefetch.py_func):
            call(array, index)
        for call in (call_prefetch_once, call_prefetch_once.py_func):
            call(array, index, index + 20)
    np.testing.assert_array_equal(array, np.arange(8.0))


@pytest.fixture
def no_cache(monkeypatch) -> None:
    """Disable the disk cache, so that every kernel is compiled."""
    monkeypatch.setattr("asgrad.kernels.decorators.enable_cache", lambda dispatcher: None)


def test_flattened_is_view_without_runtime_call(no_cache):

    @compiled(types.void(types.float64[:, :, ::1]))
    def number(array):
        run = flattened(array[1])
        for i in range(run.size):
            run[i] = i

    array = np.zeros((3, 2, 4))
    number(array)
    np.testing.assert_array_equal(array[1].ravel(), np.arange(8.0))
    assert not array[[0, 2]].any()
    (result,) = number.overloads.values()
    # it took a quarter of the replay time
    assert "nocopy_reshape" not in result.library.get_llvm_str()

    @compiled(types.void(types.float64[:, :]))
    def strided(array):
        flattened(array)

    with pytest.raises(AsgradError) as raised:
        precompile(strided)
    assert "C-contiguous" in str(raised.value.__cause__)


def test_kernel_accepts_any_kernel_pointer():
    signature = types.float64(types.float64)
    applied = types.float64(KernelPointerType(signature), types.float64)

    @compiled(applied)
    def twice(function, x):
        return function(function(x))

    def bound(factor):
        @compiled(signature)
        def scale(x):
            return factor * x

        return KernelPointer(scale, signature)

    call = twice.get_compile_result(applied).entry_point
    functions = [bound(factor) for factor in (3.0, 5.0)]
    assert [call(function, 2.0) for function in functions] == [18.0, 50.0]


def test_is_compiled():
    @compiled(types.int64(types.int64))
    def double(n):
        return 2 * n

    assert is_compiled(double)
    assert double(21) == 42
    assert not is_compiled(double.py_func)
    assert not is_compiled(lambda n: n)


_OF_INTEGERS = types.int64(types.int64)


def test_kernel_compiles_lazily_for_its_signatures_only(no_cache):
    """First use is a call from Python, a call from a kernel, or being passed to a kernel."""

    @compiled(_OF_INTEGERS)
    def double(n):
        return 2 * n

    @compiled(_OF_INTEGERS)
    def triple(n):
        return 3 * n

    @compiled(_OF_INTEGERS)
    def sextuple(n):
        return double(triple(n))

    @compiled(types.int64(types.FunctionType(_OF_INTEGERS), types.int64))
    def apply(function, n):
        return function(n)

    kernels = double, triple, sextuple, apply
    assert [len(kernel.overloads) for kernel in kernels] == [0, 0, 0, 0]
    with pytest.raises(TypeError, match="No matching definition"):
        apply(lambda n: n, 7)
    assert [len(kernel.overloads) for kernel in kernels] == [0, 0, 0, 1]
    assert apply(sextuple, 7) == 42
    assert double(np.int32(21)) == 42  # compatible types are converted
    with pytest.raises(TypeError, match="No matching definition"):
        double(np.zeros(1))
    assert [list(kernel.overloads) for kernel in kernels[:3]] == [[(types.int64,)]] * 3


def test_concurrent_first_calls_compile_once(no_cache):
    @compiled([types.int64(types.int64), types.float64(types.float64)])
    def double(n):
        return 2 * n

    start = Barrier(4)

    def call(n):
        start.wait()
        return double(n)

    with event.install_recorder("numba:compile") as recorder, ThreadPoolExecutor(4) as pool:
        results = list(pool.map(call, (21, 10.5, 21, 10.5)))
    assert results == [42, 21.0, 42, 21.0]
    assert [type(n) for n in results] == [int, float] * 2
    assert sum(record.is_end for _, record in recorder.buffer) == 2


def test_precompile_raises_compile_errors():
    @compiled(_OF_INTEGERS)
    def wrong(n):
        return n.nothing

    assert is_compiled(wrong)
    for _ in range(2):
        with pytest.raises(AsgradError, match="nothing"):
            precompile(lambda n: n, wrong)
        with pytest.raises(TypingError, match="nothing"):
            wrong(1)


@compiled(_OF_INTEGERS)
def _double(n):
    """2 n."""
    return 2 * n


@inlined
def _triple(n):
    """3 n."""
    return 3 * n


@pytest.mark.parametrize(("function", "expected"), [(_double, 14), (_triple, 21)])
def test_kernels_and_helpers_can_be_pickled(function, expected):
    assert pickle.loads(pickle.dumps(function))(7) == expected


def test_helper_is_specialized_on_types_not_constants(no_cache):
    @inlined
    def add(n, flag, more=1):
        return n + 10 if flag else n + more

    @compiled(types.float64(types.int64, types.float64))
    def total(n, x):
        return add(n, True) + add(n, False, 2) + add(1, False, 3) + add(x, True) + add(n, n > 0)

    with event.install_recorder("numba:compile") as recorder:
        assert total(5, 0.5) == 15 + 7 + 4 + 10.5 + 15
    compilations = [record.data["args"] for _, record in recorder.buffer if record.is_end]
    assert len(compilations) - 1 == 2 + 1, compilations
    assert add(5, False) == 6  # from Python as well
