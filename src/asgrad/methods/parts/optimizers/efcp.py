# mypy: allow-untyped-defs
"""Sparse GGT and sparse M-FAC: full-matrix preconditioning with error feedback (EFCP)."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np

from asgrad.errors import AsgradError, check_integer, check_positive
from asgrad.kernels import inlined, noinline
from asgrad.kernels.top_k import MAGNITUDE_MASK, N_BINS, threshold
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.optimizers.base import Optimizer
from asgrad.methods.parts.optimizers.linear_algebra import diagonalize, solve

_RULE, _LENGTH, _SHARE, _DAMPING = range(4)
_GGT, _MFAC = range(2)
_RIDGE = 1e-6


class _StateLayout(NamedTuple):
    """Offsets of the arrays within the flat state of sparse GGT or M-FAC.

    The state starts with a scratch buffer, measured in 8-byte cells. The data of each replayed
    model follows, interleaved and measured in elements of the model's dtype.
    """

    dim: int
    length: int
    """Number r of recent directions that the window holds."""
    k: int
    """Number of coordinates that Top-K keeps of each direction."""
    matrix: int
    """Cell offset of one or two r × r matrices, after a direction, a histogram and two vectors."""
    n_cells: int
    values: int
    """Offset of the stored directions' values, which follow the error feedback residual."""
    indices: int
    """Offset of the stored directions' coordinate indices."""
    products: int
    """Offset of the directions' Gram matrix GᵀG, followed by its rounding error in float32."""
    size: int


@inlined
def _make_layout(parameters, dim):
    """Compute the state's array offsets for `dim` parameters; a scratch cell takes two elements."""
    length, k = int(parameters[_LENGTH]), max(1, int(parameters[_SHARE] * dim + 0.5))
    matrix = dim + N_BINS + 2 * length
    n_cells = matrix + length * length * (2 if parameters[_RULE] == _GGT else 1)
    values = 2 * n_cells + dim
    indices = values + length * k
    products = indices + length * k
    size = products + 2 * length * length
    return _StateLayout(dim, length, k, matrix, n_cells, values, indices, products, size)


@noinline
def _push_direction(layout, slot, direction, lane, state, indices, work):
    """Sparsify a step's direction by Top-K with error feedback, and add it to the window.

    The result is stored at window position `slot`, and as a dense vector in `work`.
    """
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
            indices[((layout.indices + entry) * lanes + lane) * stride] = i
            error[i * lanes + lane] = 0
            n_kept += 1
        else:
            work[i] = 0.0


@noinline
def _update_gram(layout, count, slot, lanes, lane, state, indices, work, y):
    """Update the window's Gram matrix with the newest sparse direction, stored at `slot`.

    `y` receives its dot products with all `count` directions in the window.
    """
    stride = state.itemsize // 4
    for j in range(count):
        total = 0.0
        for entry in range(j * layout.k, (j + 1) * layout.k):
            index = indices[((layout.indices + entry) * lanes + lane) * stride]
            total += np.float64(state[(layout.values + entry) * lanes + lane]) * work[index]
        y[j] = total
        for entry in (slot * layout.length + j, j * layout.length + slot):
            index = (layout.products + entry) * lanes + lane
            state[index] = total
            rest = total - np.float64(state[index])
            state[index + layout.length * layout.length * lanes] = rest


@noinline
def _solve_coefficients(parameters, layout, count, a, v, y, z):
    """Compute the coefficients y of the preconditioned update (c − G y)/damping, in place.

    c is the newest sparse direction, the columns of G are the window's directions, and `a` is GᵀG.
    On entry, `y` holds Gᵀ c.
    """
    damping = parameters[_DAMPING]
    if parameters[_RULE] == _MFAC:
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
    """Step along the Top-K of the direction, preconditioned with the window of recent ones."""
    (dim, lanes), state = x.shape, flattened(memory)
    layout = _make_layout(parameters, dim)
    indices, work = state.view(np.int32), state[: 2 * layout.n_cells].view(np.float64)
    slot, count, length = step % layout.length, min(step + 1, layout.length), layout.length
    y, z = work[layout.matrix - 2 * length :][:length], work[layout.matrix - length :][:length]
    a = work[layout.matrix :][: length * length].reshape(length, length)
    # Only GGT needs the eigenvectors `v`. For M-FAC they share the memory of `a`.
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
                index = indices[((layout.indices + entry) * lanes + lane) * stride]
                work[index] -= y[j] * np.float64(state[(layout.values + entry) * lanes + lane])
        for i in range(dim):
            x_new[i, lane] = x[i, lane] - stepsizes[lane] * (work[i] / parameters[_DAMPING])


class _SparsePreconditioner(Optimizer):
    """Base class of optimizers that precondition with a window of sparse directions.

    The update is (c − G y)/damping. c is the Top-K of the direction plus the residual, G holds
    the most recent vectors c, and the subclass's rule determines y.
    """

    kernel: ClassVar = _step
    rule: ClassVar[int]
    window: int
    share: float

    def __post_init__(self) -> None:
        caller = type(self).__name__
        check_integer(caller, "window", self.window, minimum=1)
        if not check_positive(caller, "share", self.share) <= 1:
            raise AsgradError(f"{caller}: share must lie in (0, 1], got {self.share:g}.")

    @property
    @abstractmethod
    def damping(self) -> float:
        """The damping added to the preconditioner's diagonal: ε for GGT, λ for M-FAC."""

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: algorithm, window length, kept fraction and damping."""
        return np.array([self.rule, self.window, self.share, self.damping])

    def count_blocks(self, dim: int) -> int:
        """Return the size of the optimizer's state, in vectors of `dim` values, rounded up."""
        return -(-_make_layout.py_func(self.parameters(), dim).size // dim)


@dataclass(frozen=True)
class SparseGGT(_SparsePreconditioner):
    """Sparse GGT (EFCP) is full-matrix AdaGrad over a window of Top-K compressed directions.

    c = TopK(e + d), e ← e + d − c and x ← x − γ [(GGᵀ)^½ + ε]⁻¹ c, where the columns of G are the
    last r vectors c.

    With GᵀG + 1e-6 I = V Σ² Vᵀ and U = G V Σ⁻¹, the update is c/ε + U [(Σ + ε)⁻¹ − 1/ε] Uᵀ c.
    Within the span of G, its norm is about 1 regardless of the gradient scale, so stepsizes tuned
    for SGD do not transfer.

    Examples
    --------
    Top-K keeps c = (0, 4), and the first step divides it by ‖c‖ + ε = 5.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> optimizer = ag.optimizers.SparseGGT(epsilon=1)  # or "s-ggt:epsilon=1"
    >>> g = np.array([3.0, 4.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=1)
    >>> trace = ag.simulate(("sync", optimizer), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].round(3).tolist()
    [0.0, -0.8]

    Parameters
    ----------
    window : int >= 1
        Window length r. Each step diagonalizes an r × r matrix (about 10 ms for r = 100).
    share : float in (0, 1]
        Fraction K/d of coordinates to keep (at least one).
    epsilon : float > 0
        Damping ε.

    References
    ----------
    EFCP: Modoranu et al., arXiv 2306.06098. Deviations: there is no momentum or weight decay, and c
    is computed from the server's direction d, which may combine several gradients. With
    `top-k:feedback=true` on the workers, the same K and one gradient per step, c = d and e = 0.
    """

    window: int = 100
    share: float = 0.01
    epsilon: float = 1e-5

    name: ClassVar[str] = "s-ggt"
    reference: ClassVar[str] = "EFCP, arXiv 2306.06098"
    rule: ClassVar[int] = _GGT

    def __post_init__(self) -> None:
        super().__post_init__()
        check_positive("SparseGGT", "epsilon", self.epsilon)

    @property
    def damping(self) -> float:
        """The damping added to the preconditioner's diagonal, which GGT calls `epsilon`."""
        return self.epsilon


@dataclass(frozen=True)
class SparseMFAC(_SparsePreconditioner):
    """Sparse M-FAC (EFCP) preconditions with the empirical Fisher matrix of Top-K directions.

    c = TopK(e + d), e ← e + d − c and x ← x − γ F⁻¹ c, where F = λ I + (1/m) Σ c cᵀ over the last m
    vectors c. With these vectors as the columns of G, F⁻¹ c = (c − G (m λ I + GᵀG)⁻¹ Gᵀ c)/λ.

    Examples
    --------
    Top-K keeps c = (0, 4), and the step divides it by λ + ‖c‖² = 20.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> optimizer = ag.optimizers.SparseMFAC(window=1, damping=4)  # or "s-mfac:window=1,damping=4"
    >>> g = np.array([3.0, 4.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=1)
    >>> trace = ag.simulate(("sync", optimizer), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].round(3).tolist()
    [0.0, -0.2]

    Parameters
    ----------
    window : int >= 1
        Window length m. Each step solves an m × m linear system.
    share : float in (0, 1]
        Fraction K/d of coordinates to keep (at least one).
    damping : float > 0
        Damping λ.

    References
    ----------
    EFCP: Modoranu et al., arXiv 2306.06098; M-FAC: Frantar et al., arXiv 2107.03356. Deviations:
    the same as for `SparseGGT`.
    """

    window: int = 1024
    share: float = 0.01
    damping: float = 1e-5

    name: ClassVar[str] = "s-mfac"
    reference: ClassVar[str] = "EFCP, arXiv 2306.06098"
    rule: ClassVar[int] = _MFAC

    def __post_init__(self) -> None:
        super().__post_init__()
        check_positive("SparseMFAC", "damping", self.damping)
