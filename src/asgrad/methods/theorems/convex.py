"""Theorems for convex objectives with delay-adaptive stepsizes, with explicit constants.

The proofs use the notation of docs/reference/derivations.md.
"""

from __future__ import annotations

from asgrad.methods.theorems.theorem import DRAWN, LAST, UNBIASED, Theorem

_SAME_DATA = "ζ <= 0"


def convex(source: str) -> Theorem:
    """Return the theorem for convex f with γ_t = min{γ, 1/(4 L τ⁺)}, τ⁺ = τ + 1.

    Each arrival must cause one step and one new job. If L γ (max(2, τ_C) + τ_C − 1) ≤ 1, the
    stepsize-weighted mean of E f(x_π) − f* over the models at which gradients were computed is at
    most R_0² (1 + 4 L γ τ_C)/(2 γ T) + γ σ²/2 + L γ² (τ_C − 1) σ². The paper omits the constants.

    Parameters
    ----------
    source : str
        Citation of the theorem.

    Notes
    -----
    Proof. Define y_t as in `random_assignment`, omitting jobs that are never applied. Let γ_t be
    the stepsize of the job assigned at x_t. Then

        E‖y_{t+1} − x*‖² ≤ E‖y_t − x*‖² − 2γ_t E⟨x_t − x*, ∇f(x_t)⟩ − 2γ_t E⟨y_t − x_t, ∇f(x_t)⟩
                           + γ_t²(E‖∇f(x_t)‖² + σ²).

    Use ⟨x − x*, ∇f(x)⟩ ≥ f(x) − f* + ‖∇f(x)‖²/(2L) and −⟨y − x, ∇f(x)⟩ ≤ L‖y − x‖² + ‖∇f(x)‖²/(4L).
    With τ_C − 1 jobs in flight, E‖x_t − y_t‖² ≤ Σ_j γ_j²((τ_C − 1) E‖∇f(x_{π_j})‖² + σ²).
    In the sum over t, job j appears τ_j times and γ_jτ_j ≤ 1/(4L), so the
    condition makes the coefficient of ‖∇f(x_{π_j})‖² nonpositive. The initial jobs form one step of
    size at most γτ_C from y_0 = x_0. Finally, Σ_j γ_j ≥ γT/(1 + 4Lγτ_C) as in `adaptive`.
    """
    return Theorem(
        f"{source}, constants from docs/reference/derivations.md",
        stepsize={
            "speed": "1 / (L * (max(2, τ_C) + τ_C - 1))",
            "noise": "R_0 / (σ * sqrt(T))",
        },
        rate={
            "speed": "R_0**2 * (1 + 4 * L * γ * τ_C) / (2 * γ * T)",
            "noise": "γ * σ**2 / 2",
            "delay": "L * γ**2 * (τ_C - 1) * σ**2",
        },
        conditions=("L * γ * (max(2, τ_C) + τ_C - 1) <= 1", "0 <= μ", _SAME_DATA),
        assumes=(UNBIASED,),
        bounds=DRAWN,
    )


def strongly_convex(source: str) -> Theorem:
    """Return the theorem for strongly convex f with delay-adaptive stepsizes.

    The stepsize is γ_t = min{γ, exp(−μ_0 τ⁺/(4 n L))/(4 L τ⁺)}, τ⁺ = τ + 1, and each arrival must
    cause one step and one new job. If L γ (5 max(n, τ_C) − 1) ≤ 1 and μ_0 ≤ μ, then E f(x_T) − f*
    is at most L/2 times R_0² exp(−μ_0 γ T/(2 s)) + 2 γ σ²/μ_0 + 10 L γ² (τ_C − 1) σ²/μ_0, where
    s = (1 + 4 L γ τ_C) exp(μ_0 τ_C/(4 n L)).

    Parameters
    ----------
    source : str
        Citation of the theorem.

    Notes
    -----
    Proof. Write μ for μ_0, and define y_t as in `convex`. Use
    ⟨x − x*, ∇f(x)⟩ ≥ f(x) − f* + (μ/2)‖x − x*‖², f(x) − f* ≥ ‖∇f(x)‖²/(2L) and
    ‖x − x*‖² ≥ ½‖y − x*‖² − ‖x − y‖². Then E‖y_{t+1} − x*‖² is at most

        (1 − γ_tμ/2) E‖y_t − x*‖² + γ_t(4L + μ) E‖x_t − y_t‖²
        − γ_t(1/(4L) − γ_t) E‖∇f(x_t)‖² + γ_t²σ².

    Weight step t by the inverse of Π_{s≤t} (1 − γ_sμ/2). While a job is in flight, the weights grow
    by a factor below exp(μτ⁺/(4nL)), which its stepsize cancels. The rest follows `convex`, and
    y_T = x_T. The product of all factors is at most exp(−(μ/2) Σγ_j), and Σγ_j ≥ γT/s because
    exp(−cτ⁺)/(1 + c'τ⁺) is convex.
    """
    slowdown = "(1 + 4 * L * γ * τ_C) * exp(μ_0 * τ_C / (4 * n * L))"
    return Theorem(
        f"{source}, constants from docs/reference/derivations.md",
        stepsize={
            "speed": "1 / (L * (5 * max(n, τ_C) - 1))",
            "noise": "2 / (μ_0 * T) * log(3 + μ_0**2 * R_0**2 * T / (4 * σ**2))",
        },
        rate={
            "speed": f"L / 2 * R_0**2 * exp(-μ_0 * γ * T / (2 * {slowdown}))",
            "noise": "L * γ * σ**2 / μ_0",
            "delay": "5 * (L * γ)**2 * (τ_C - 1) * σ**2 / μ_0",
        },
        conditions=("L * γ * (5 * max(n, τ_C) - 1) <= 1", "μ_0 <= μ", _SAME_DATA),
        assumes=(UNBIASED,),
        bounds=LAST,
    )
