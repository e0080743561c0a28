# mypy: allow-untyped-defs
"""Muon: momentum that is orthogonalized for each matrix of the model."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_choice, check_decay, check_integer
from asgrad.kernels import inlined, noinline
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.optimizers.base import Optimizer, check_weight_decay

# Parameters: β, the number of iterations, whether the rule is the authors', then for each tensor
# its rows, its columns and whether it is orthogonalized.
_MOMENTUM, _ITERATIONS, _AUTHORS, _SHAPES = 0, 1, 2, 3
_USUAL = 3.4445, -4.7750, 2.0315  # the coefficients (a, b, c) of torch.optim.Muon
_POLAR_EXPRESS = (  # those of the authors of Ringmaster LMO, by iteration
    (8.156554524902461, -22.48329292557795, 15.878769915207462),
    (4.042929935166739, -2.808917465908714, 0.5000178451051316),
    (3.8916678022926607, -2.772484153217685, 0.5060648178503393),
    (3.285753657755655, -2.3681294933425376, 0.46449024233003106),
    (2.3465413258596377, -1.7097828382687081, 0.42323551169305323),
)
_AUTHORS_EPSILON = 1e-7
_MAX_ITERATIONS = 99
_MAX_FLUSHED_ITERATIONS = 5  # they amplify a small entry by at most 2¹⁰
_NEGLIGIBLE = 2.0**-40  # of a weight; after that amplification, still below float32's rounding


@inlined
def _combine_rows(out, weights, stride, rows, n_rows):
    """Set out = Σ_k weights[k stride] rows[k] for a flattened matrix with rows as long as `out`.

    The inner loop has no reduction, so it vectorizes without fast-math. Taking four rows per pass
    saves loads and stores of `out`.
    """
    size, n_unrolled = out.size, n_rows - n_rows % 4
    for j in range(size):
        out[j] = 0
    for k in range(0, n_unrolled, 4):
        w0, w1 = weights[k * stride], weights[(k + 1) * stride]
        w2, w3 = weights[(k + 2) * stride], weights[(k + 3) * stride]
        r0, r1 = rows[k * size :], rows[(k + 1) * size :]
        r2, r3 = rows[(k + 2) * size :], rows[(k + 3) * size :]
        for j in range(size):
            out[j] += (w0 * r0[j] + w1 * r1[j]) + (w2 * r2[j] + w3 * r3[j])
    for k in range(n_unrolled, n_rows):
        w0, r0 = weights[k * stride], rows[k * size :]
        for j in range(size):
            out[j] += w0 * r0[j]


@noinline
def _newton_schulz_step(x, n_rows, n, coefficients, gram, factor):
    """Set X ← X (a I + b XᵀX + c (XᵀX)²) for the flattened n_rows × n matrix X, n <= n_rows.

    `gram` and `factor` are scratch buffers of n² elements.
    """
    a, b, c = coefficients
    for i in range(n):
        _combine_rows(gram[i * n : (i + 1) * n], x[i:], n, x, n_rows)
    for i in range(n):
        _combine_rows(factor[i * n : (i + 1) * n], gram[i * n :], 1, gram, n)
    for i in range(n * n):
        factor[i] = b * gram[i] + c * factor[i]
    for i in range(n):
        factor[i * n + i] += a
    for i in range(n_rows):
        _combine_rows(gram[:n], x[i * n :], 1, factor, n)
        for j in range(n):
            x[i * n + j] = gram[j]


@noinline
def _find_flush_limit(x, lane, stepsize):
    """Return the size below which an entry of the normalized momentum cannot change the tensor `x`.

    The momentum of dead units decays until its products are subnormal, which slows many processors
    severely. Smaller entries are therefore set to zero, but not in the optimizer's state.
    """
    tiny, ratio = (2.0**-500, _NEGLIGIBLE**2) if x.itemsize == 8 else (2.0**-63, _NEGLIGIBLE)
    smallest = np.inf
    for i in range(x.shape[0]):
        smallest = min(smallest, abs(x[i, lane]))
    return min(tiny, ratio * smallest / abs(stepsize))


@noinline
def _normalize(x, epsilon, limit):
    """Divide a nonzero `x` by its Euclidean norm plus `epsilon`, and zero results below `limit`."""
    total = 0.0
    for i in range(x.size):
        total += np.float64(x[i]) * np.float64(x[i])
    if total != 0:
        norm = math.sqrt(total) + epsilon
        limit *= math.sqrt(total) / norm  # the result's norm
        for i in range(x.size):
            x[i] /= norm
            if abs(x[i]) < limit:
                x[i] = 0


@noinline
def _orthogonalize(parameters, u, n_rows, n_columns, gram, factor, limit):
    """Replace a matrix by its LMO. `u` holds the matrix, or its transpose if it is wide."""
    longer, n = max(n_rows, n_columns), min(n_rows, n_columns)
    n_iterations = int(parameters[_ITERATIONS])
    if parameters[_AUTHORS]:
        _normalize(u, _AUTHORS_EPSILON, limit)
        for k in range(n_iterations):
            _newton_schulz_step(u, longer, n, _POLAR_EXPRESS[k], gram, factor)
        scale = math.sqrt(longer / n_columns)  # √max(1, rows/columns)
        for i in range(u.size):
            u[i] *= scale
    else:
        _normalize(u, 0.0, limit)
        for _ in range(n_iterations if n > 1 else 0):
            _newton_schulz_step(u, longer, n, _USUAL, gram, factor)


@inlined
def _muon(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Update the momentum and step along its orthogonalized form, separately for each tensor."""
    beta, m, start = parameters[_MOMENTUM], memory[0], 0
    gram, factor = flattened(memory[2]), flattened(memory[3])
    for at in range(_SHAPES, parameters.size, 3):
        n_rows, n_columns = int(parameters[at]), int(parameters[at + 1])
        # A wide matrix is stored transposed in `u`, so that its Gram matrix is the smaller one.
        down, across = (n_columns, 1) if n_rows >= n_columns else (1, n_rows)
        u = flattened(memory[1])[: n_rows * n_columns]
        for lane in range(x.shape[1]):
            for row in range(n_rows):
                for column in range(n_columns):
                    i = start + row * n_columns + column
                    new = (1.0 - beta) * direction[i, lane]
                    m[i, lane] = beta * m[i, lane] + new
                    u[row * down + column * across] = beta * m[i, lane] + new
            if parameters[at + 2] and u.size:
                limit = 0.0
                if parameters[_ITERATIONS] <= _MAX_FLUSHED_ITERATIONS:
                    limit = _find_flush_limit(x[start : start + u.size], lane, stepsizes[lane])
                _orthogonalize(parameters, u, n_rows, n_columns, gram, factor, limit)
            for row in range(n_rows):
                for column in range(n_columns):
                    i = start + row * n_columns + column
                    x_new[i, lane] = x[i, lane] - stepsizes[lane] * u[row * down + column * across]
        start += u.size


@dataclass(frozen=True)
class Muon(Optimizer):
    """Muon steps along the momentum, orthogonalized separately for each matrix of the model.

    m ← β m + (1 − β) d and x ← x − γ LMO(β m + (1 − β) d), with m = 0 at the start. For a matrix
    U S Vᵀ, the linear minimization oracle (LMO) of the spectral norm is U Vᵀ, which Newton–Schulz
    iterations approximate. A tensor with more axes is a matrix with one row per index of the first.

    A vector is divided by its norm, which is its exact LMO. This applies to biases and to models
    without tensor shapes, such as linear models. The step's length does not shrink near a minimum,
    so combine Muon with a schedule for high accuracy.

    Without `torch_steps`, the orthogonalization runs on one CPU core, and can cost far more than a
    gradient. The two values of `rule` give clearly different iterates.

    Examples
    --------
    This model is a vector, so the step is the gradient divided by its norm, 5.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> optimizer = ag.optimizers.Muon()  # or "muon"
    >>> g = np.array([3.0, 4.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=1)
    >>> trace = ag.simulate(("sync", optimizer), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].round(3).tolist()
    [-0.6, -0.8]

    Parameters
    ----------
    momentum : float in [0, 1)
        Momentum coefficient β.
    iterations : int, 1 <= iterations <= 99
        Number of Newton–Schulz iterations.
    weight_decay : float >= 0
        Weight decay λ, which multiplies x by (1 − γ λ) before the step.
    decoupled : bool
        If False, weight decay instead changes the direction to d + λ x.
    weight_decay_on : "all" or "matrices"
        Parameters to decay; "matrices" excludes biases and normalization scales.
    rule : "lmo" or "authors"
        "lmo" is described above. "authors" follows the code of Ringmaster LMO's authors: at most
        five iterations with the Polar Express coefficients, and a step that is multiplied by
        √max(1, rows/columns). Vectors step along β m + (1 − β) d without normalization, and a model
        without tensor shapes is a matrix with one row.

    References
    ----------
    Ringmaster LMO, arXiv 2605.18174, from a secondary source, and its code at
    github.com/vectozavr/ringmaster-lmo. Deviations of "lmo" from torch.optim.Muon: the iterations
    use the model's dtype instead of bfloat16, γ is not scaled by the matrix's shape, and vectors
    are normalized instead of being left to another optimizer.
    """

    momentum: float = 0.95
    iterations: int = 5
    weight_decay: float = 0.0
    decoupled: bool = True
    weight_decay_on: str = "all"
    rule: str = "lmo"

    name: ClassVar[str] = "muon"
    reference: ClassVar[str] = "Ringmaster LMO, arXiv 2605.18174"
    kernel: ClassVar = _muon
    typical_stepsize: ClassVar[float] = 0.004

    def __post_init__(self) -> None:
        check_decay("Muon", "momentum", self.momentum)
        is_authors = check_choice("rule", self.rule, ("lmo", "authors")) == "authors"
        limit = len(_POLAR_EXPRESS) if is_authors else _MAX_ITERATIONS
        check_integer("Muon", "iterations", self.iterations, minimum=1, maximum=limit)
        check_weight_decay(self)

    def parameters(self) -> np.ndarray:
        """Return the momentum coefficient, the number of iterations and a flag for the rule."""
        return np.array([self.momentum, self.iterations, self.rule == "authors"], np.float64)

    def parameters_for(self, dim: int, shapes: tuple[tuple[int, ...], ...]) -> np.ndarray:
        """Return the kernel's parameters, then each tensor's rows, columns and a flag for the LMO.

        A model without tensor `shapes` counts as one row of `dim` values.
        """
        matrices = [
            (math.prod(shape[:1]), math.prod(shape[1:]), len(shape) > 1 or self.rule == "lmo")
            for shape in shapes or [(1, dim)]
        ]
        return np.append(self.parameters(), matrices)

    def n_blocks(self) -> int:
        """Return 4 model-sized vectors: the momentum, and three scratch buffers."""
        return 4
