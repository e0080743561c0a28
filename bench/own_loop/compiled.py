"""Compiled steps for the runs with many workers, in which PyTorch's overhead would dominate.

These kernels use `fastmath`, and can round differently in the process that compiles them than in
one that loads them from the cache. Final losses then differ in the third decimal.
"""

from __future__ import annotations

import numba
import numpy as np

from bench.own_loop.gradients import Arrays

_kernel = numba.njit(fastmath=True, error_model="numpy", cache=True)


@_kernel
def _differentiate_head(hidden, b1, w2, b2, labels, d_b1, d_w2, d_b2):
    """Return the gradient of the mean cross-entropy with respect to the first layer's product."""
    n, width = hidden.shape
    for i in range(n):
        for k in range(width):
            hidden[i, k] = max(hidden[i, k] + b1[k], np.float32(0))
    errors = hidden @ w2.T
    d_b1[:], d_b2[:] = 0, 0
    for i in range(n):
        row, total, largest = errors[i], np.float32(0), np.float32(-1e30)
        for k in range(len(row)):
            row[k] += b2[k]
            largest = max(largest, row[k])
        for k in range(len(row)):
            row[k] = np.exp(row[k] - largest)
            total += row[k]
        row[labels[i]] -= total
        for k in range(len(row)):
            row[k] /= total * np.float32(n)
            d_b2[k] += row[k]
    np.dot(errors.T, hidden, d_w2)
    back = errors @ w2
    for i in range(n):
        for k in range(width):
            back[i, k] *= np.float32(hidden[i, k] > 0)
            d_b1[k] += back[i, k]
    return back


@_kernel
def _differentiate_bytes(parameters, tokens, labels, out):
    table, w1, b1, w2, b2 = parameters
    d_table, d_w1, d_b1, d_w2, d_b2 = out
    (n, context), width = tokens.shape, table.shape[1]
    inputs = np.empty((n, context * width), np.float32)
    for i, j, k in np.ndindex(n, context, width):
        inputs[i, j * width + k] = table[tokens[i, j], k]
    back = _differentiate_head(inputs @ w1.T, b1, w2, b2, labels, d_b1, d_w2, d_b2)
    np.dot(back.T, inputs, d_w1)
    back = back @ w1
    d_table[:] = 0
    for i, j, k in np.ndindex(n, context, width):
        d_table[tokens[i, j], k] += back[i, j * width + k]


@_kernel
def _differentiate_fashion(parameters, images, labels, out):
    w1, b1, w2, b2 = parameters
    d_w1, d_b1, d_w2, d_b2 = out
    hidden = np.empty((len(w1), len(images)), np.float32)
    for j in range(0, len(w1), 64):  # BLAS multiplies small blocks without copying them first
        np.dot(w1[j : j + 64], images.T, hidden[j : j + 64])
    back = _differentiate_head(hidden.T.copy(), b1, w2, b2, labels, d_b1, d_w2, d_b2)
    for j in range(len(w1)):
        for k in range(w1.shape[1]):
            d_w1[j, k] = 0
        for i in range(len(images)):
            factor = back[i, j]
            if factor != 0:  # most units are inactive
                for k in range(w1.shape[1]):
                    d_w1[j, k] += factor * images[i, k]


def differentiate(workload: str, parameters: Arrays, batch: Arrays, out: Arrays) -> None:
    """Write the gradient of "bytes" or "fashion" on a batch of inputs and labels."""
    kernel = {"bytes": _differentiate_bytes, "fashion": _differentiate_fashion}[workload]
    kernel(tuple(parameters), *batch, tuple(out))


@_kernel
def step_adamw(x, gradient, mean, square, step, lr):
    """Take step number `step`, from 1, of AdamW with PyTorch's defaults."""
    f = np.float32
    keep, rate, root = f(1 - 0.01 * lr), f(lr / (1 - 0.9**step)), f((1 - 0.999**step) ** -0.5)
    for i in range(len(x)):
        m = mean[i] + f(0.1) * (gradient[i] - mean[i])
        v = square[i] + f(0.001) * (gradient[i] * gradient[i] - square[i])
        mean[i], square[i] = m, v
        x[i] = keep * x[i] - rate * m / (np.sqrt(v) * root + f(1e-8))
