"""Theorems for decentralized methods on smooth objectives, with explicit constants.

Several methods share each theorem. A method supplies three numbers that describe how the consensus
error (the deviation of the workers' models from their mean) responds to gradients: A for changes in
the gradients, N for their noise and Z for data heterogeneity.
"""

from __future__ import annotations

from asgrad.theorems.theorem import UNBIASED, Theorem


def corrected(*, in_phases: bool = False) -> Theorem:
    """Return the theorem for decentralized methods that correct for data heterogeneity.

    A, N and Z are the method's consensus-error coefficients. If 2 A L γ ≤ 1, the mean over t < T of
    E‖∇f(x̄_t)‖² is at most 2 F0/(γ T) + L γ σ²/n + 4 (A L γ)³ σ²/n + (L γ)² (1 + 14 A L γ) (N σ² +
    Z mean ζ_i²/T), where ζ_i is needed only at x_0. Derived in docs/reference/derivations.md.

    Parameters
    ----------
    in_phases : bool
        If True, each worker computes R gradients per step, and a step uses those of the previous
        step. Then 3 L γ ≤ 1 is also required, σ²/R replaces σ², and the first two terms grow by the
        factor 1 + L γ.
    """
    coefficient, inflation, local_noise, mean_noise = "2 * A", "", "σ**2", "σ**2 / n"
    if in_phases:
        coefficient, inflation = "max(2 * A, 3)", " * (1 + L * γ)"
        local_noise, mean_noise = "σ**2 / R", "σ**2 / (n * R)"
    consensus = "(L * γ)**2 * (1 + 14 * A * L * γ)"
    return Theorem(
        "decentralized SGD with heterogeneity correction, docs/reference/derivations.md",
        stepsize={
            "speed": f"1 / ({coefficient} * L)",
            "noise": f"sqrt(2 * F0 / (L * T * {mean_noise}))",
            "graph": f"(F0 / (6 * (A * L)**3 * T * {mean_noise}))**(1/4)",
            "drift": f"(F0 / (L**2 * T * N * {local_noise}))**(1/3)",
            "heterogeneity": "(F0 / (L**2 * Z * mean(ζ_i**2)))**(1/3)",
        },
        rate={
            "speed": f"2 * F0{inflation} / (γ * T)",
            "noise": f"L * γ{inflation} * {mean_noise}",
            "graph": f"4 * (A * L * γ)**3 * {mean_noise}",
            "drift": f"{consensus} * N * {local_noise}",
            "heterogeneity": f"{consensus} * Z * mean(ζ_i**2) / T",
        },
        conditions=(f"{coefficient} * L * γ <= 1",),
        assumes=(UNBIASED,),
    )


def corrected_with_momentum() -> Theorem:
    """Return the theorem for gradient tracking with momentum v = β v + g, in phases of R rounds.

    Let η = γ/(1 − β) and v = σ²/(n R). If max(3 A, 6/(1 − β)) L η ≤ 1, the mean over t < T of
    E‖∇f(x̄_t)‖² is at most 2 F0/(η T) + L η v + 4 (A L η)³ v + 4 (L η)² v/(1 − β²) + (L η)² (1 + 14
    A L η) (N σ²/R + Z mean ζ_i²/T), where ζ_i is needed only at x_0. Derived in
    docs/reference/derivations.md.
    """
    effective, mean_noise = "γ / (1 - β)", "σ**2 / (n * R)"
    consensus = f"(L * {effective})**2 * (1 + 14 * A * L * {effective})"
    return Theorem(
        "gradient tracking with momentum, docs/reference/derivations.md",
        stepsize={
            "speed": "(1 - β) / (max(3 * A, 6 / (1 - β)) * L)",
            "noise": f"(1 - β) * sqrt(2 * F0 / (L * T * {mean_noise}))",
            "graph": f"(1 - β) * (F0 / (6 * (A * L)**3 * T * {mean_noise}))**(1/4)",
            "delay": f"(1 - β) * (F0 * (1 - β**2) / (4 * L**2 * T * {mean_noise}))**(1/3)",
            "drift": "(1 - β) * (F0 / (L**2 * T * N * σ**2 / R))**(1/3)",
            "heterogeneity": "(1 - β) * (F0 / (L**2 * Z * mean(ζ_i**2)))**(1/3)",
        },
        rate={
            "speed": "2 * F0 * (1 - β) / (γ * T)",
            "noise": f"L * {effective} * {mean_noise}",
            "graph": f"4 * (A * L * {effective})**3 * {mean_noise}",
            "delay": f"4 * (L * {effective})**2 * {mean_noise} / (1 - β**2)",
            "drift": f"{consensus} * N * σ**2 / R",
            "heterogeneity": f"{consensus} * Z * mean(ζ_i**2) / T",
        },
        conditions=(f"max(3 * A, 6 / (1 - β)) * L * {effective} <= 1",),
        assumes=(UNBIASED,),
    )


def drifting() -> Theorem:
    """Return the theorem for gossip without heterogeneity correction, where models drift apart.

    A, N and Z are the method's consensus-error coefficients. If max(4 A, 1) L γ ≤ 1, the mean over
    t < T of E‖∇f(x̄_t)‖² is at most 2 F0/(γ T) + L γ σ²/n + (L γ)² (1 + 4 A L γ) (√N σ + √Z √(mean
    ζ_i²))². Derived in docs/reference/derivations.md.
    """
    consensus, heterogeneity = "(L * γ)**2 * (1 + 4 * A * L * γ)", "sqrt(Z * mean(ζ_i**2))"
    return Theorem(
        "decentralized SGD with drift, docs/reference/derivations.md",
        stepsize={
            "speed": "1 / (max(4 * A, 1) * L)",
            "noise": "sqrt(2 * F0 * n / (L * T * σ**2))",
            "drift": "(F0 / (L**2 * T * N * σ**2))**(1/3)",
            "heterogeneity": "(F0 / (L**2 * T * Z * mean(ζ_i**2)))**(1/3)",
        },
        rate={
            "speed": "2 * F0 / (γ * T)",
            "noise": "L * γ * σ**2 / n",
            "drift": f"{consensus} * N * σ**2",
            "heterogeneity": f"{consensus} * {heterogeneity} * ({heterogeneity} + 2 * sqrt(N) * σ)",
        },
        conditions=("max(4 * A, 1) * L * γ <= 1",),
        assumes=("no worker outages",),
    )
