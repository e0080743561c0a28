"""Theorems for convex objectives with delay-adaptive stepsizes, with explicit constants."""

from __future__ import annotations

from asgrad.theorems.theorem import DRAWN, LAST, UNBIASED, Theorem

_SAME_DATA = "ζ <= 0"


def convex(source: str) -> Theorem:
    """Return the theorem for convex f with γ_t = min{γ, 1/(4 L τ⁺)}, τ⁺ = τ + 1.

    Each arrival must cause one step and one new job. If L γ (max(2, τ_C) + τ_C − 1) ≤ 1, the
    stepsize-weighted mean of E f(x_π) − f* over the models at which gradients were computed is at
    most R_0² (1 + 4 L γ τ_C)/(2 γ T) + γ σ²/2 + L γ² (τ_C − 1) σ². The paper omits the constants;
    they are derived in docs/reference/derivations.md.

    Parameters
    ----------
    source : str
        Citation of the theorem.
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
    is at most L/2 times R_0² exp(−μ_0 γ T/(2 s)) + 2 γ σ²/μ_0 + 10 L γ² (τ_C − 1) σ²/μ_0, where s =
    (1 + 4 L γ τ_C) exp(μ_0 τ_C/(4 n L)). Derived in docs/reference/derivations.md.

    Parameters
    ----------
    source : str
        Citation of the theorem.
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
