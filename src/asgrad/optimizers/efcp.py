"""Sparse GGT and sparse M-FAC: full-matrix preconditioning with error feedback (EFCP)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from asgrad.errors import AsgradError, check_integer, check_positive
from asgrad.optimizers.window import GGT, MFAC, Window


def _check(caller: str, window: int, share: float) -> None:
    """Validate the window length and the fraction of kept coordinates."""
    check_integer(caller, "window", window, minimum=1)
    if not check_positive(caller, "share", share) <= 1:
        raise AsgradError(f"{caller}: share must lie in (0, 1], got {share:g}.")


@dataclass(frozen=True)
class SparseGGT(Window):
    """Sparse GGT (EFCP) is full-matrix AdaGrad over a window of Top-K compressed directions.

    c = TopK(e + d), e ← e + d − c and x ← x − γ [(GGᵀ)^½ + ε]⁻¹ c, where the columns of G are the
    last r vectors c.

    With GᵀG + 1e-6 I = V Σ² Vᵀ and U = G V Σ⁻¹, the update is c/ε + U [(Σ + ε)⁻¹ − 1/ε] Uᵀ c.
    Within the span of G, its norm is about 1 regardless of the gradient scale, so stepsizes tuned
    for SGD do not transfer.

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
    rule: ClassVar[int] = GGT

    def __post_init__(self) -> None:
        _check("SparseGGT", self.window, self.share)
        check_positive("SparseGGT", "epsilon", self.epsilon)

    @property
    def damping(self) -> float:
        """The damping added to the preconditioner's diagonal, which GGT calls `epsilon`."""
        return self.epsilon


@dataclass(frozen=True)
class SparseMFAC(Window):
    """Sparse M-FAC (EFCP) preconditions with the empirical Fisher matrix of Top-K directions.

    c = TopK(e + d), e ← e + d − c and x ← x − γ F⁻¹ c, where F = λ I + (1/m) Σ c cᵀ over the last m
    vectors c. With these vectors as the columns of G, F⁻¹ c = (c − G (m λ I + GᵀG)⁻¹ Gᵀ c)/λ.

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
    rule: ClassVar[int] = MFAC

    def __post_init__(self) -> None:
        _check("SparseMFAC", self.window, self.share)
        check_positive("SparseMFAC", "damping", self.damping)
