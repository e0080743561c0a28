"""PowerSGD: matrices of every gradient by factors of low rank."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.encoders.codec import ChunkedEncoder, scatter_lane, gather_lane
from asgrad.errors import check_flag, check_integer
from asgrad.kernels import noinline, inlined
from asgrad.kernels.random import encoder_stream, normal

_APART = 32  # products that are added up apart, so that none waits for another
_LOST = 1e-6  # of a column's length: what is left of one that depends on those before it
_PIECE = 4  # numbers that the kernel is told of a matrix: first, last, columns, rank


@noinline
def _dot(x, y, apart):
    """Return x·y, added up in one order."""
    for i in range(_APART):
        apart[i] = 0.0
    for start in range(0, x.size, _APART):
        some, other = x[start : start + _APART], y[start : start + _APART]
        for i in range(some.size):
            apart[i] += np.float64(some[i]) * np.float64(other[i])
    total = 0.0
    for i in range(_APART):
        total += apart[i]
    return total


@noinline
def _add(out, factor, x):
    """out += factor x."""
    for i in range(x.size):
        out[i] += factor * x[i]


@noinline
def _level(x):
    """Multiply by a power of two, which rounds nothing, so that the largest is near 1.

    Squares and products of small gradients would else be lost, and those of large ones infinite.
    """
    largest = 0.0
    for i in range(x.size):
        largest = max(largest, abs(np.float64(x[i])))
    if 0.0 < largest < np.inf:
        factor = np.float64(2.0) ** min(-math.frexp(largest)[1], 1000)
        for i in range(x.size):
            x[i] = x[i] * factor


@noinline
def _orthonormalise(p, apart):
    """Gram and Schmidt, over the rows of `p`, each twice; one that depends on others becomes 0."""
    for c in range(p.shape[0]):
        _level(p[c])
        before = math.sqrt(_dot(p[c], p[c], apart))
        for _ in range(2):
            for b in range(c):
                _add(p[c], -p.dtype.type(_dot(p[b], p[c], apart)), p[b])
        length = math.sqrt(_dot(p[c], p[c], apart))
        factor = 0.0 if length <= _LOST * before else 1.0 / length
        for i in range(p.shape[1]):
            p[c, i] *= factor


@noinline
def _approximate(values, n_columns, p, q, apart):
    """P = M Q, made orthonormal, and Q = Mᵀ P; both stand transposed, M's last row may be short."""
    for c in range(q.shape[0]):
        for i in range(p.shape[1]):
            row = values[i * n_columns : (i + 1) * n_columns]
            p[c, i] = _dot(row, q[c], apart)
    _orthonormalise(p, apart)
    q[:] = 0
    for i in range(p.shape[1]):
        row = values[i * n_columns : (i + 1) * n_columns]
        for c in range(q.shape[0]):
            _add(q[c], p[c, i], row)


@noinline
def _begin(q, stream, at, memory, lane):
    """Q as the worker's last gradient left it; a column that is 0, as at first, is drawn anew."""
    n_columns = q.shape[1]
    for c in range(q.shape[0]):
        seen = 0.0
        for j in range(n_columns):
            q[c, j] = memory[0, at + c * n_columns + j, lane] if memory.shape[0] > 0 else 0.0
            seen += abs(q[c, j])
        if seen == 0.0:
            for j in range(n_columns):
                q[c, j] = normal(stream, at + c * n_columns + j)
        _level(q[c])


@noinline
def _multiply_out(parameters, scratch, out):
    """M = P Qᵀ for every matrix of a code."""
    factors, at = scratch[_APART:].view(out.dtype), 0
    for k in range(0, parameters.size - _PIECE + 1, _PIECE):  # one number stands for none
        first, last = int(parameters[k]), int(parameters[k + 1])
        n_columns, rank = int(parameters[k + 2]), int(parameters[k + 3])
        n_rows = -(-(last - first) // n_columns)
        p = factors[at : at + rank * n_rows].reshape(rank, n_rows)
        at += rank * n_rows
        q = factors[at : at + rank * n_columns].reshape(rank, n_columns)
        at += rank * n_columns
        out[first:last] = 0
        for i in range(n_rows):
            row = out[first + i * n_columns : min(first + (i + 1) * n_columns, last)]
            for c in range(rank):
                _add(row, p[c, i], q[c, : row.size])


@inlined
def _send(parameters, g, worker, draw, key, memory, scratch):
    """Lane by lane and matrix by matrix; P and Q stay in `scratch`."""
    (dim, lanes), stream = g.shape, encoder_stream(key, worker, draw)
    alone = scratch[scratch.size - dim :].view(g.dtype)[:dim]
    values = g.reshape(dim) if lanes == 1 else alone
    apart, factors = scratch[:_APART].view(np.float64), scratch[_APART:].view(g.dtype)
    for lane in range(lanes):
        gather_lane(g, lane, values)
        at = 0
        for k in range(0, parameters.size - _PIECE + 1, _PIECE):
            first, last = int(parameters[k]), int(parameters[k + 1])
            n_columns, rank = int(parameters[k + 2]), int(parameters[k + 3])
            n_rows = -(-(last - first) // n_columns)
            p = factors[at : at + rank * n_rows].reshape(rank, n_rows)
            at += rank * n_rows
            q = factors[at : at + rank * n_columns].reshape(rank, n_columns)
            at += rank * n_columns
            _begin(q, stream, first, memory, lane)
            _approximate(values[first:last], n_columns, p, q, apart)
            if memory.shape[0] > 0:
                for i in range(q.size):
                    memory[0, first + i, lane] = q[i // n_columns, i % n_columns]
        _multiply_out(parameters, scratch, values)
        scatter_lane(g, lane, values)


@dataclass(frozen=True)
class PowerSGD(ChunkedEncoder):
    """Every matrix M of a gradient is sent as P Qᵀ of rank r: one step of the power method.

    P = M Q made orthonormal, Q ← Mᵀ P, from the Q of the worker's last gradient, at first random.
    In a PyTorch module a tensor of several axes is a matrix with a row for each index of the first;
    those of one axis, and what would not be shorter, are sent as they are. A gradient that is one
    vector is cut into rows of ⌈√d⌉ numbers, which says nothing of its problem.

    Parameters
    ----------
    rank : int >= 1
        r.
    feedback : bool
        Error feedback, at the price of a block of the model's size a worker; the paper has it.
    reuse : bool
        Begin with the last Q, at the price of another such block. A gradient of which that sees
        nothing is lost, so that there is no contraction; with a random Q each time
        E‖C(g) − g‖² <= (1 − r/k) ‖g‖², k the shorter side of a matrix.

    References
    ----------
    Vogels, Karimireddy, Jaggi, arXiv 1905.13727, Algorithms 1 and 2. Deviations: there P and Q are
    means over all workers, who wait for each other; here every worker has its own.
    """

    rank: int = 1
    feedback: bool = False
    reuse: bool = True

    name: ClassVar[str] = "power-sgd"
    reference: ClassVar[str] = "arXiv 1905.13727"
    kernel: ClassVar = _send
    decode: ClassVar = _multiply_out
    payload_offset: ClassVar[int] = _APART

    def __post_init__(self) -> None:
        check_integer("PowerSGD", "rank", self.rank, minimum=1)
        check_flag("PowerSGD", "feedback", self.feedback)
        check_flag("PowerSGD", "reuse", self.reuse)

    def chunks(self, first: int, size: int, shape: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Return the matrix that a tensor is, if its factors are shorter."""
        n_columns = size // shape[0] if shape else math.isqrt(size - 1) + 1
        n_rows = -(-size // n_columns)
        rank = min(self.rank, n_rows, n_columns)
        is_shorter = rank * (n_rows + n_columns) < size
        return [(first, first + size, n_columns, rank)] if is_shorter else []

    def _sides(self, dim: int) -> np.ndarray:
        """Return rows, columns and rank of every matrix."""
        first, last, n_columns, rank = self.get_chunks(dim).reshape(-1, _PIECE).T
        return np.array([-(-(last - first) // np.maximum(n_columns, 1)), n_columns, rank])

    def parameters(self) -> np.ndarray:
        """Return the matrices."""
        return self._chunks.reshape(-1).astype(np.float64)

    def n_blocks(self) -> int:
        """Return 1 for Q, which is shorter than the model."""
        return int(self.reuse)

    def n_coded(self, dim: int, itemsize: int) -> int:
        """Return the bytes of P and Q."""
        n_rows, n_columns, rank = self._sides(dim)
        return int((rank * (n_rows + n_columns)).sum()) * itemsize

    def contraction(self, dim: int) -> float:
        """Return 1 − r/k of the worst matrix with a random Q; NaN with the last one."""
        n_rows, n_columns, rank = self._sides(dim)
        worst = float((1 - rank / np.minimum(n_rows, n_columns)).max(initial=0.0))
        return math.nan if self.reuse else worst

    def distortion(self, dim: int) -> float:
        """Return that; with the last Q it is 1: a projection, which may miss the gradient."""
        return 1.0 if self.reuse else self.contraction(dim)
