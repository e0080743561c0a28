# mypy: allow-untyped-defs
"""Compiled weighted averages of the nodes' models, the arithmetic of a gossip round."""

from __future__ import annotations

from asgrad.kernels import inlined, noinline
from asgrad.kernels.vectors import add_scaled, flattened, set_zero


@inlined
def mix_messages(column, weights, first, end, messages, out, takes_step, minus_gamma, g):
    """Set `out` to the weighted average Σ_j W_ij messages_j of a node's neighborhood.

    Row i of the mixing matrix W is given by the CSR elements `first` to `end` of `column` and
    `weights`, and is summed in that order. If `takes_step`, γ g is also subtracted from the model.
    """
    flat = flattened(out)
    if end - first == 3:  # a node of a ring: one pass instead of three
        x, y = flattened(messages[column[first]]), flattened(messages[column[first + 1]])
        z = flattened(messages[column[first + 2]])
        if takes_step and minus_gamma.size == 1:
            _add_three_and_step(flat, weights[first:], x, y, z, minus_gamma[0], flattened(g))
            return
        _add_three(flat, weights[first:], x, y, z)
    else:
        _set_multiple(flat, weights[first], flattened(messages[column[first]]))
        for entry in range(first + 1, end):
            _add_multiple(flat, weights[entry], flattened(messages[column[entry]]))
    if takes_step:
        add_scaled(out[0], minus_gamma, g)


@inlined
def mix_differences(column, weights, first, end, messages, node, out, total):
    """Set out = x_i + Σ_j W_ij (x_j − x_i) for the messages x, and add the sum to `total`.

    In this form, one node gains exactly what another loses. Computing Σ_j W_ij x_j directly would
    perturb the mean by rounding, and a node that accumulates the changes would keep that error.
    """
    x_i, change, sums = flattened(messages[node, 0]), flattened(out), flattened(total)
    set_zero(out)
    for entry in range(first, end):
        if column[entry] != node:
            x_j = flattened(messages[column[entry], 0])
            for i in range(change.size):
                change[i] += weights[entry] * (x_j[i] - x_i[i])
    for i in range(change.size):
        sums[i] += change[i]
        change[i] += x_i[i]


@noinline
def average_pair(x, y):
    """Replace the arrays `x` and `y` in place by their elementwise mean."""
    size = x.size
    flat_x, flat_y = flattened(x), flattened(y)
    for i in range(size):
        flat_x[i] = 0.5 * flat_x[i] + 0.5 * flat_y[i]
        flat_y[i] = flat_x[i]


@noinline
def add_change(messages, change, out):
    """Set `out` to a node's previous message plus the compressed `change` that it sends."""
    size = out.size
    flat, old, new = flattened(out), flattened(messages), flattened(change)
    for i in range(size):
        flat[i] = old[i] + new[i]


@inlined
def _add_three(out, w, x, y, z):
    """Set `out` to the weighted sum (w_0 x + w_1 y) + w_2 z, bitwise equal to three passes."""
    w_x, w_y, w_z = w[0], w[1], w[2]
    for i in range(out.size):
        out[i] = (w_x * x[i] + w_y * y[i]) + w_z * z[i]


@inlined
def _add_three_and_step(out, w, x, y, z, minus_gamma, g):
    """Set out = (w_0 x + w_1 y) + w_2 z − γ g: mix three models and take an SGD step in one pass.

    With many nodes, memory traffic dominates the time.
    """
    w_x, w_y, w_z = w[0], w[1], w[2]
    for i in range(out.size):
        out[i] = ((w_x * x[i] + w_y * y[i]) + w_z * z[i]) + minus_gamma * g[i]


@inlined
def _set_multiple(out, w, x):
    """Set the 1-D array `out` to the scalar `w` times the array `x`."""
    for i in range(out.size):
        out[i] = w * x[i]


@inlined
def _add_multiple(out, w, x):
    """Add the scalar `w` times the array `x` to the 1-D array `out`."""
    for i in range(out.size):
        out[i] += w * x[i]
