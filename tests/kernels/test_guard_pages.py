"""The dense kernels against the sparse ones, with an unreadable page on both sides of each array.

Numba's bounds checks do not cover the tiles, which are written in LLVM IR. Here, a stray access
causes a segmentation fault, so the test runs this file in a process of its own.
"""

import ctypes
import mmap
import os
import subprocess
import sys

import numpy as np
import pytest

from asgrad.kernels.target import target_processor
from asgrad.problems import ConvNet, LeastSquares, Logistic, Softmax

PAGE = mmap.PAGESIZE
N_PROBLEMS = 200


def guard(array, at_end):
    """Return a copy of `array` that ends before an unreadable page, or begins after one."""
    size = -(-array.nbytes // PAGE) * PAGE
    pages = np.frombuffer(mmap.mmap(-1, size + 2 * PAGE), np.uint8)
    for offset in (0, PAGE + size):
        assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(pages.ctypes.data + offset), PAGE, 0) == 0
    first = PAGE + at_end * (size - array.nbytes)
    copy = pages[first : first + array.nbytes].view(array.dtype).reshape(array.shape)
    copy[...] = array
    return copy


def call_kernels(problem, packed, x, at_end):
    kernels, buffers = problem._kernels_for(packed), problem.buffers(x.shape[1], x.dtype)
    arrays = *packed, x, x, x, np.zeros((4, x.shape[1])), *buffers
    *data, x, gradient, full, metrics, scratch, picks = (guard(a, at_end) for a in arrays)
    kernels.gradient(*data, x, 1, 3, 5, gradient, scratch, picks)
    kernels.evaluation(*data, x, metrics, full, scratch, picks)
    return np.concatenate([gradient, full, metrics], axis=None)


def draw_problem(rng):
    """Return a problem whose sizes are small, or next to a multiple of the width of a register."""
    shape = rng.integers(30, 200), rng.choice([*range(1, 20), 31, 33, 63, 65, 127, 128, 129, 260])
    model = rng.choice([Logistic, LeastSquares, Softmax])
    return model(
        rng.normal(size=shape) * (rng.random(shape) < rng.choice([1, 0.8])),
        np.arange(shape[0]) % (rng.integers(2, 14) if model is Softmax else 2),
        n_workers=2,
        batch=rng.choice([None, *range(1, 10), 15, 16, 17, 63, 64, 65]),
        test=rng.choice([None, 0.2]),
    )


def compare_kernels(seed):
    rng = np.random.default_rng(seed)
    problem = draw_problem(rng)
    for dtype in ("float64", "float32"):
        formats = problem._pack_table(dtype), problem.pack(dtype)
        for n_lanes in (1, rng.integers(2, 9), rng.integers(9, 42)):
            x = rng.normal(size=(problem.dim, n_lanes)).astype(dtype)
            x[0, -1] = rng.choice([1, 1, 1, np.inf, np.nan])
            at_end = rng.random() < 0.8
            np.testing.assert_array_equal(*(call_kernels(problem, p, x, at_end) for p in formats))


def check_convolutions(seed):
    """Run a random `ConvNet` with the unreadable page before its arrays, and after them."""
    rng = np.random.default_rng(seed)
    shape = (*rng.integers(3, 18, 2).tolist(), int(rng.integers(1, 4)))
    problem = ConvNet(
        rng.normal(size=(140, np.prod(shape))), np.arange(140) % rng.integers(2, 20), n_workers=2,
        image_shape=shape, channels=rng.choice([1, 3, 8, 16, 17, 40], rng.integers(1, 3)).tolist(),
        hidden=[5] * rng.integers(2), batch=rng.choice([None, 1, 7, 64, 65]), fused=seed % 4 > 0,
    )  # fmt: skip
    for dtype in ("float64", "float32"):
        packed, x = problem.pack(dtype), problem.x0.astype(dtype)[:, None]
        before, after = (call_kernels(problem, packed, x, at_end) for at_end in (False, True))
        np.testing.assert_array_equal(before, after)


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="protects pages with Linux's mprotect")
@pytest.mark.parametrize("hides_avx512", [False, True])
def test_dense_kernels_stay_within_their_arrays(hides_avx512):
    environment, features = os.environ.copy(), ",".join(target_processor()[1])
    if hides_avx512:
        if "+avx512f" not in features:
            pytest.skip("the other case already has the narrow tiles")
        environment["NUMBA_CPU_FEATURES"] = features.replace("+avx512", "-avx512")
    command = [sys.executable, "-P", "-X", "faulthandler", __file__]
    process = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr[-3000:]
    assert process.stdout.split() == [str(seed) for seed in range(N_PROBLEMS)]


if __name__ == "__main__":
    for seed in range(N_PROBLEMS):
        compare_kernels(seed)
        check_convolutions(seed)
        print(seed)
