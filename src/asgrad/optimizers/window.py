# mypy: allow-untyped-defs
"""Preconditioning with a sliding window of sparse directions, shared by GGT and M-FAC."""

from __future__ import annotations

from abc import abstractmethod
from typing import ClassVar, NamedTuple

import numpy as np

from asgrad.kernels import inlined, noinline
from asgrad.kernels.selection import MAGNITUDE_MASK, N_BINS, threshold
from asgrad.kernels.vectors import flattened
from asgrad.optimizers.base import Optimizer
from asgrad.optimizers.linear_algebra import diagonalize, solve

_RULE, _LENGTH, _SHARE, _DAMPING = range(4)
GGT, MFAC = range(2)
_RIDGE = 1e-6


class WindowLayout(NamedTuple):
    """Offsets into the optimizer's state.

    The state starts with a scratch buffer, measured in 8-byte cells. The per-lane data follows,
    measured in elements of the model's dtype.
    """

    dim: int
    length: int
    """Window length r."""
    k: int
    """Number of nonzero values per direction."""
    matrix: int
    """Cell offset of one or two r × r matrices, which follow c, the bins and two r-vectors."""
    n_cells: int
    values: int
    """Offset of the directions' values, which follow the residual e of `dim` elements."""
    places: int
    products: int
    """Offset of GᵀG, which is followed by its rounding error in single precision."""
    n_numbers: int


@inlined
def make_layout(parameters, dim):
    """Return the state layout for dimension `dim`, reserving two elements per scratch cell."""
    length, k = int(parameters[_LENGTH]), max(1, int(parameters[_SHARE] * dim + 0.5))
    matrix = dim + N_BINS + 2 * length
    n_cells = matrix + length * length * (2 if parameters[_RULE] == GGT else 1)
    values = 2 * n_cells + dim
    places = values + length * k
    products = places + length * k
    n_numbers = products + 2 * length * length
    return WindowLayout(dim, length, k, matrix, n_cells, values, places, products, n_numbers)


@noinline
def _push_direction(layout, slot, direction, lane, state, indices, work):
    """Store c = TopK(e + d) in window position `slot` and in `work`; set e ← e + d − c."""
    lanes, bits = direction.shape[1], work.view(np.int64)
    stride = state.itemsize // 4  # an index is stored as an int32 inside one element
    error = state[2 * layout.n_cells * lanes :]
    for i in range(layout.dim):
        error[i * lanes + lane] += direction[i, lane]
        work[i] = error[i * lanes + lane]
    cutoff, ties = threshold(bits, layout.dim, layout.k, bits[layout.dim : layout.dim + N_BINS])
    n_kept = 0
    for i in range(layout.dim):
        magnitude = bits[i] & MAGNITUDE_MASK
        if magnitude > cutoff or (magnitude == cutoff and ties > 0):
            ties -= magnitude == cutoff
            entry = slot * layout.k + n_kept
            state[(layout.values + entry) * lanes + lane] = error[i * lanes + lane]
            indices[((layout.places + entry) * lanes + lane) * stride] = i
            error[i * lanes + lane] = 0
            n_kept += 1
        else:
            work[i] = 0.0


@noinline
def _update_gram(layout, count, slot, lanes, lane, state, indices, work, y):
    """Set y = Gᵀ c, and store it as row and column `slot` of GᵀG."""
    stride = state.itemsize // 4
    for j in range(count):
        total = 0.0
        for entry in range(j * layout.k, (j + 1) * layout.k):
            index = indices[((layout.places + entry) * lanes + lane) * stride]
            total += np.float64(state[(layout.values + entry) * lanes + lane]) * work[index]
        y[j] = total
        for entry in (slot * layout.length + j, j * layout.length + slot):
            index = (layout.products + entry) * lanes + lane
            state[index] = total
            rest = total - np.float64(state[index])
            state[index + layout.length * layout.length * lanes] = rest


@noinline
def _solve_coefficients(parameters, layout, count, a, v, y, z):
    """Replace y = Gᵀ c by the coefficients y of the update u = (c − G y)/damping."""
    damping = parameters[_DAMPING]
    if parameters[_RULE] == MFAC:
        for i in range(count):
            a[i, i] += layout.length * damping
        solve(a, y, count)
        return
    for i in range(count):
        a[i, i] += _RIDGE
    diagonalize(a, v, count)
    for i in range(count):
        total, sigma = 0.0, np.sqrt(max(a[i, i], _RIDGE))
        for j in range(count):
            total += v[i, j] * y[j]
        z[i] = total / (sigma * (sigma + damping))
    for j in range(count):
        y[j] = 0.0
        for i in range(count):
            y[j] += v[i, j] * z[i]


@inlined
def _step(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Set x_new = x − γ u in each lane, where u is the preconditioned sparse direction."""
    (dim, lanes), state = x.shape, flattened(memory)
    layout = make_layout(parameters, dim)
    indices, work = state.view(np.int32), state[: 2 * layout.n_cells].view(np.float64)
    slot, count, length = step % layout.length, min(step + 1, layout.length), layout.length
    y, z = work[layout.matrix - 2 * length :][:length], work[layout.matrix - length :][:length]
    a = work[layout.matrix :][: length * length].reshape(length, length)
    # M-FAC: unused, aliases a
    v = work[layout.n_cells - length * length : layout.n_cells].reshape(length, length)
    stride = state.itemsize // 4
    for lane in range(lanes):
        _push_direction(layout, slot, direction, lane, state, indices, work)
        _update_gram(layout, count, slot, lanes, lane, state, indices, work, y)
        for i in range(count):
            for j in range(count):
                entry = (layout.products + i * length + j) * lanes + lane
                rest = np.float64(state[entry + length * length * lanes])
                a[i, j] = np.float64(state[entry]) + rest
        _solve_coefficients(parameters, layout, count, a, v, y, z)
        for j in range(count):
            for entry in range(j * layout.k, (j + 1) * layout.k):
                index = indices[((layout.places + entry) * lanes + lane) * stride]
                work[index] -= y[j] * np.float64(state[(layout.values + entry) * lanes + lane])
        for i in range(dim):
            x_new[i, lane] = x[i, lane] - stepsizes[lane] * (work[i] / parameters[_DAMPING])


class Window(Optimizer):
    """Base class of optimizers with the update u = (c − G y)/damping.

    c is the Top-K of the direction plus the residual, G holds the most recent vectors c, and the
    subclass's rule determines y.
    """

    kernel: ClassVar = _step
    rule: ClassVar[int]
    window: int
    share: float

    @property
    @abstractmethod
    def damping(self) -> float:
        """The damping: ε for GGT, λ for M-FAC."""

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: the rule, r, K/d and the damping."""
        return np.array([self.rule, self.window, self.share, self.damping])

    def n_blocks_of(self, dim: int) -> int:
        """Return the number of model-sized blocks needed for the state in dimension `dim`."""
        return -(-make_layout.py_func(self.parameters(), dim).n_numbers // dim)
