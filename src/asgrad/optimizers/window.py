"""A window of the last sparse directions, by which others are preconditioned."""

from __future__ import annotations

from abc import abstractmethod
from typing import ClassVar, NamedTuple

import numpy as np

from asgrad.kernels import noinline, inlined
from asgrad.kernels.selection import N_BINS, MAGNITUDE_MASK, threshold
from asgrad.kernels.vectors import flattened
from asgrad.optimizers.base import Optimizer
from asgrad.optimizers.matrices import diagonalize, solve

_RULE, _LENGTH, _SHARE, _DAMPING = range(4)
GGT, MFAC = range(2)
_RIDGE = 1e-6


class WindowLayout(NamedTuple):
    """Where things stand: first working space, in cells of 8 bytes, then what each lane remembers,
    in numbers of the model's precision."""

    dim: int
    length: int
    """r: how many directions are remembered."""
    k: int
    """How many numbers each has."""
    matrix: int
    """Cell of one r × r matrix, or two; before it c, bins, and two rows of r."""
    n_cells: int
    values: int
    """Place of the first number of the directions; before them the error e, of dim numbers."""
    places: int
    products: int
    """Place of GᵀG, and after it of what rounding took from it in single precision."""
    n_numbers: int


@inlined
def make_layout(parameters, dim):
    """Return the layout; working space takes two numbers a cell, as in single precision."""
    length, k = int(parameters[_LENGTH]), max(1, int(parameters[_SHARE] * dim + 0.5))
    matrix = dim + N_BINS + 2 * length
    n_cells = matrix + length * length * (2 if parameters[_RULE] == GGT else 1)
    values = 2 * n_cells + dim
    places = values + length * k
    products = places + length * k
    n_numbers = products + 2 * length * length
    return WindowLayout(dim, length, k, matrix, n_cells, values, places, products, n_numbers)


@noinline
def _enter(at, slot, direction, lane, numbers, places, work):
    """a = e + d; its K largest, c, take a place in the window and stand in `work`; e = a − c."""
    lanes, bits = direction.shape[1], work.view(np.int64)
    wide = numbers.itemsize // 4  # a place is kept as an integer in the bits of a number
    error = numbers[2 * at.n_cells * lanes :]
    for i in range(at.dim):
        error[i * lanes + lane] += direction[i, lane]
        work[i] = error[i * lanes + lane]
    least, ties = threshold(bits, at.dim, at.k, bits[at.dim : at.dim + N_BINS])
    n_kept = 0
    for i in range(at.dim):
        size = bits[i] & MAGNITUDE_MASK
        if size > least or (size == least and ties > 0):
            ties -= size == least
            entry = slot * at.k + n_kept
            numbers[(at.values + entry) * lanes + lane] = error[i * lanes + lane]
            places[((at.places + entry) * lanes + lane) * wide] = i
            error[i * lanes + lane] = 0
            n_kept += 1
        else:
            work[i] = 0.0


@noinline
def _multiply(at, count, slot, lanes, lane, numbers, places, work, y):
    """y = Gᵀ c, which is row `slot` of GᵀG as well."""
    wide = numbers.itemsize // 4
    for j in range(count):
        total = 0.0
        for entry in range(j * at.k, (j + 1) * at.k):
            place = places[((at.places + entry) * lanes + lane) * wide]
            total += np.float64(numbers[(at.values + entry) * lanes + lane]) * work[place]
        y[j] = total
        for entry in (slot * at.length + j, j * at.length + slot):
            place = (at.products + entry) * lanes + lane
            numbers[place] = total
            rest = total - np.float64(numbers[place])
            numbers[place + at.length * at.length * lanes] = rest


@noinline
def _weigh(parameters, at, count, a, v, y, z):
    """Have y say how much of each remembered direction is taken from c: u = (c − G y)/damping."""
    damping = parameters[_DAMPING]
    if parameters[_RULE] == MFAC:
        for i in range(count):
            a[i, i] += at.length * damping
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
    """Lane by lane: x − γ u, u made of c and of the directions before it."""
    (dim, lanes), numbers = x.shape, flattened(memory)
    at = make_layout(parameters, dim)
    places, work = numbers.view(np.int32), numbers[: 2 * at.n_cells].view(np.float64)
    slot, count, length = step % at.length, min(step + 1, at.length), at.length
    y, z = work[at.matrix - 2 * length :][:length], work[at.matrix - length :][:length]
    a = work[at.matrix :][: length * length].reshape(length, length)
    v = work[at.n_cells - length * length : at.n_cells].reshape(length, length)  # or a itself
    wide = numbers.itemsize // 4
    for lane in range(lanes):
        _enter(at, slot, direction, lane, numbers, places, work)
        _multiply(at, count, slot, lanes, lane, numbers, places, work, y)
        for i in range(count):
            for j in range(count):
                entry = (at.products + i * length + j) * lanes + lane
                rest = np.float64(numbers[entry + length * length * lanes])
                a[i, j] = np.float64(numbers[entry]) + rest
        _weigh(parameters, at, count, a, v, y, z)
        for j in range(count):
            for entry in range(j * at.k, (j + 1) * at.k):
                place = places[((at.places + entry) * lanes + lane) * wide]
                work[place] -= y[j] * np.float64(numbers[(at.values + entry) * lanes + lane])
        for i in range(dim):
            x_new[i, lane] = x[i, lane] - stepsizes[lane] * (work[i] / parameters[_DAMPING])


class Window(Optimizer):
    """u = (c − G y)/ε: c the K largest of the direction and what was left of those before, G the
    last such c, and y by the rule of a subclass."""

    kernel: ClassVar = _step
    rule: ClassVar[int]
    window: int
    share: float

    @property
    @abstractmethod
    def damping(self) -> float:
        """ε or λ."""

    def parameters(self) -> np.ndarray:
        """Return the rule, r, K/d and the damping."""
        return np.array([self.rule, self.window, self.share, self.damping])

    def n_blocks_of(self, dim: int) -> int:
        """Return how many blocks all of it takes."""
        return -(-make_layout.py_func(self.parameters(), dim).n_numbers // dim)
