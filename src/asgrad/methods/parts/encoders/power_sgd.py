# mypy: allow-untyped-defs
"""PowerSGD: low-rank gradient compression."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._base.defaults import HasDefaults, track_defaults
from asgrad.errors import check_flag, check_integer
from asgrad.kernels import inlined, noinline
from asgrad.kernels.random import encoder_stream, normal
from asgrad.methods.parts.encoders.chunked import ChunkedEncoder, gather_lane, scatter_lane
from asgrad.methods.parts.encoders.default_feedback import resolve_feedback

_N_PARTIALS = 32  # independent partial sums, which shorten the dependency chain
_RANK_TOLERANCE = 1e-6  # relative norm below which a column counts as linearly dependent
_CHUNK_FIELDS = 4  # kernel parameters per matrix: start, stop, columns, rank


@noinline
def _dot(x, y, partials):
    """Return the dot product x·y, summed in a fixed order."""
    for i in range(_N_PARTIALS):
        partials[i] = 0.0
    for start in range(0, x.size, _N_PARTIALS):
        x_part, y_part = x[start : start + _N_PARTIALS], y[start : start + _N_PARTIALS]
        for i in range(x_part.size):
            partials[i] += np.float64(x_part[i]) * np.float64(y_part[i])
    total = 0.0
    for i in range(_N_PARTIALS):
        total += partials[i]
    return total


@noinline
def _add(out, factor, x):
    """Add `factor` times `x` to `out` in place."""
    for i in range(x.size):
        out[i] += factor * x[i]


@noinline
def _rescale(x):
    """Scale `x` exactly, by a power of two, so that its largest magnitude is near 1.

    This prevents underflow and overflow in later squares and products.
    """
    largest = 0.0
    for i in range(x.size):
        largest = max(largest, abs(np.float64(x[i])))
    if 0.0 < largest < np.inf:
        factor = np.float64(2.0) ** min(-math.frexp(largest)[1], 1000)
        for i in range(x.size):
            x[i] = x[i] * factor


@noinline
def _orthonormalize(p, partials):
    """Apply Gram-Schmidt twice to each row of `p`; linearly dependent rows become 0."""
    for c in range(p.shape[0]):
        _rescale(p[c])
        before = math.sqrt(_dot(p[c], p[c], partials))
        for _ in range(2):
            for b in range(c):
                _add(p[c], -p.dtype.type(_dot(p[b], p[c], partials)), p[b])
        length = math.sqrt(_dot(p[c], p[c], partials))
        factor = 0.0 if length <= _RANK_TOLERANCE * before else 1.0 / length
        for i in range(p.shape[1]):
            p[c, i] *= factor


@noinline
def _power_step(values, n_columns, p, q, partials):
    """Run one power iteration on the gradient matrix M: P = orthonormalize(M Q), Q = Mᵀ P.

    `values` is M in row-major order, and its last row may be short. `p` and `q` are transposed.
    """
    for c in range(q.shape[0]):
        for i in range(p.shape[1]):
            row = values[i * n_columns : (i + 1) * n_columns]
            p[c, i] = _dot(row, q[c], partials)
    _orthonormalize(p, partials)
    q[:] = 0
    for i in range(p.shape[1]):
        row = values[i * n_columns : (i + 1) * n_columns]
        for c in range(q.shape[0]):
            _add(q[c], p[c, i], row)


@noinline
def _init_q(q, stream, offset, memory, lane):
    """Warm-start the low-rank factor Q from the worker's state; zero columns become random."""
    n_columns = q.shape[1]
    for c in range(q.shape[0]):
        magnitude = 0.0
        for j in range(n_columns):
            q[c, j] = memory[0, offset + c * n_columns + j, lane] if memory.shape[0] > 0 else 0.0
            magnitude += abs(q[c, j])
        if magnitude == 0.0:
            for j in range(n_columns):
                q[c, j] = normal(stream, offset + c * n_columns + j)
        _rescale(q[c])


@noinline
def _reconstruct(parameters, scratch, out):
    """Multiply the low-rank factors in `scratch`, writing each gradient matrix P Qᵀ to `out`."""
    factors, offset = scratch[_N_PARTIALS:].view(out.dtype), 0
    # Without matrices, `parameters` holds a single placeholder.
    for k in range(0, parameters.size - _CHUNK_FIELDS + 1, _CHUNK_FIELDS):
        first, last = int(parameters[k]), int(parameters[k + 1])
        n_columns, rank = int(parameters[k + 2]), int(parameters[k + 3])
        n_rows = -(-(last - first) // n_columns)
        p = factors[offset : offset + rank * n_rows].reshape(rank, n_rows)
        offset += rank * n_rows
        q = factors[offset : offset + rank * n_columns].reshape(rank, n_columns)
        offset += rank * n_columns
        out[first:last] = 0
        for i in range(n_rows):
            row = out[first + i * n_columns : min(first + (i + 1) * n_columns, last)]
            for c in range(rank):
                _add(row, p[c, i], q[c, : row.size])


@inlined
def _round_trip(parameters, g, worker, draw, key, memory, scratch):
    """Replace each gradient matrix by its low-rank approximation; P and Q stay in `scratch`."""
    (dim, lanes), stream = g.shape, encoder_stream(key, worker, draw)
    lane_buffer = scratch[scratch.size - dim :].view(g.dtype)[:dim]
    values = g.reshape(dim) if lanes == 1 else lane_buffer
    partials, factors = scratch[:_N_PARTIALS].view(np.float64), scratch[_N_PARTIALS:].view(g.dtype)
    for lane in range(lanes):
        gather_lane(g, lane, values)
        offset = 0
        for k in range(0, parameters.size - _CHUNK_FIELDS + 1, _CHUNK_FIELDS):
            first, last = int(parameters[k]), int(parameters[k + 1])
            n_columns, rank = int(parameters[k + 2]), int(parameters[k + 3])
            n_rows = -(-(last - first) // n_columns)
            p = factors[offset : offset + rank * n_rows].reshape(rank, n_rows)
            offset += rank * n_rows
            q = factors[offset : offset + rank * n_columns].reshape(rank, n_columns)
            offset += rank * n_columns
            _init_q(q, stream, first, memory, lane)
            _power_step(values[first:last], n_columns, p, q, partials)
            if memory.shape[0] > 0:
                for i in range(q.size):
                    memory[0, first + i, lane] = q[i // n_columns, i % n_columns]
        _reconstruct(parameters, scratch, values)
        scatter_lane(g, lane, values)


@track_defaults("feedback")
@dataclass(frozen=True)
class PowerSGD(ChunkedEncoder, HasDefaults):
    """PowerSGD sends each gradient matrix as a rank-r product found by one power iteration.

    For a matrix M, P = orthonormalize(M Q) and Q ← Mᵀ P, and P Qᵀ is sent. Q starts random and is
    carried over from the worker's previous gradient.

    In a PyTorch module, a tensor with two or more dimensions is reshaped to (shape[0], −1).
    One-dimensional tensors, and tensors whose factors would not be smaller, are sent uncompressed.
    A gradient that is a single vector is split into rows of ⌈√d⌉ values, which does not reflect any
    structure of the problem.

    Examples
    --------
    A 100 × 50 matrix of float32 has 20,000 bytes. Its two factors have 2 · (100 + 50) values.

    >>> import asgrad as ag
    >>> encoder = ag.encoders.PowerSGD(rank=2)  # or "power-sgd:rank=2"
    >>> encoder.fitted(5000, shapes=((100, 50),)).n_bytes(5000, itemsize=4)
    1200

    Parameters
    ----------
    rank : int >= 1
        Rank r of the approximation.
    feedback : bool, optional
        Use error feedback, as the paper does. Stores one model-sized residual per worker. It is on
        by default, except with gossip, with Flower, and with an estimator that keeps worker state.
    reuse : bool
        Warm-start from the previous Q. Stores one more model-sized block per worker. A gradient
        orthogonal to Q is lost entirely, so there is no contraction bound. With a new random Q each
        time, E‖C(g) − g‖² <= (1 − r/k) ‖g‖², where k is the matrix's smaller dimension.

    References
    ----------
    Vogels, Karimireddy, Jaggi, arXiv 1905.13727, Algorithms 1 and 2. Deviations: each worker has
    its own P and Q; the paper averages them synchronously over all workers.
    """

    rank: int = 1
    feedback: bool = None  # type: ignore[assignment]
    reuse: bool = True

    name: ClassVar[str] = "power-sgd"
    reference: ClassVar[str] = "arXiv 1905.13727"
    kernel: ClassVar = _round_trip
    decode: ClassVar = _reconstruct
    payload_offset: ClassVar[int] = _N_PARTIALS

    def __post_init__(self) -> None:
        check_integer("PowerSGD", "rank", self.rank, minimum=1)
        resolve_feedback("PowerSGD", self)
        check_flag("PowerSGD", "reuse", self.reuse)

    def chunks(self, first: int, size: int, shape: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Return [(start, stop, columns, rank)] for a tensor, or [] if factoring saves no space."""
        n_columns = size // shape[0] if shape else math.isqrt(size - 1) + 1
        n_rows = -(-size // n_columns)
        rank = min(self.rank, n_rows, n_columns)
        is_shorter = rank * (n_rows + n_columns) < size
        return [(first, first + size, n_columns, rank)] if is_shorter else []

    def _matrix_sizes(self, dim: int) -> np.ndarray:
        """Return the rows, columns and rank of every matrix, shape (3, n_matrices)."""
        first, last, n_columns, rank = self.get_chunks(dim).reshape(-1, _CHUNK_FIELDS).T
        return np.array([-(-(last - first) // np.maximum(n_columns, 1)), n_columns, rank])

    def parameters(self) -> np.ndarray:
        """Return the start, stop, columns and rank of every matrix as a flat array."""
        return self._chunks.reshape(-1).astype(np.float64)

    def n_blocks(self) -> int:
        """Return the state vectors per worker: 1 to hold the factor Q with `reuse`, otherwise 0."""
        return int(self.reuse)

    def n_coded(self, dim: int, itemsize: int) -> int:
        """Return the size in bytes of the low-rank factors P and Q, for a model of `dim` values."""
        n_rows, n_columns, rank = self._matrix_sizes(dim)
        return int((rank * (n_rows + n_columns)).sum()) * itemsize

    def contraction(self, dim: int) -> float:
        """Return the bound on the relative squared error, or NaN with `reuse`.

        It is the largest 1 − r/k over all matrices, for rank r and smaller matrix dimension k.
        """
        n_rows, n_columns, rank = self._matrix_sizes(dim)
        worst = float((1 - rank / np.minimum(n_rows, n_columns)).max(initial=0.0))
        return math.nan if self.reuse else worst

    def distortion(self, dim: int) -> float:
        """Return the bound on the relative squared error; with `reuse` it is 1, a total loss."""
        return 1.0 if self.reuse else self.contraction(dim)
