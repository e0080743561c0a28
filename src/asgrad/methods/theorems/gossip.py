"""Theorems for decentralized methods on smooth objectives, with explicit constants.

Several methods share each theorem. A method supplies three numbers that describe how the consensus
error (the deviation of the workers' models from their mean) responds to gradients: A for changes in
the gradients, N for their noise and Z for data heterogeneity.

The proofs use the notation and the descent lemma of docs/reference/derivations.md.

The coefficients of gradient tracking and D²
--------------------------------------------
Along an eigenvector of W with eigenvalue μ, the deviation from the mean is a linear filter of past
gradients: x_t = −γ Σ_k h_k g_{t−1−k}, with transfer function x(z) = −γ h(z) g(z). Let
H_k = h_0 + … + h_k be the step response, N = Σ h_k² and Z = Σ H_k². Choose A such that |h(z)| ≤ A
and |z h(z)/(z − 1)| ≤ A² for |z| = 1::

    dsgt           h = (z − 1)/(z − μ)²          A = 2/((1 + μ)(1 − |μ|))
                   N = 2/((1 − μ)(1 + μ)³)       Z = (1 + μ²)/(1 − μ²)³
    dsgt:atc=true  h = μ(z − 1)/(z − μ)²         A = max{1/(1 − |μ|), −2μ/(1 + μ)²}
                   N = 2μ²/((1 − μ)(1 + μ)³)     Z = μ²(1 + μ²)/(1 − μ²)³
    d2             h = μ(z − 1)/(z² − 2μz + μ)   A = max{1/(1 − |μ|), −2μ/(1 + 3μ)}
                   N = 2μ²/((1 − μ)(1 + 3μ))     Z = μ²(1 + μ)/((1 − μ)²(1 + 3μ))

Each coefficient first decreases and then increases in μ, so its maximum over the spectrum is at λ_n
or λ_2. The bound uses these maxima.

A phase of `detag` is one round of `dsgt:atc=true`, or of `dsgt` if `gossiped=false`. The variance
is σ²/R, μ ranges over the eigenvalues of R gossip rounds (`Network.phase`), and the gradients are
one step older. A phase of `detag-star` is one round of `dsgt:atc=true` with the same μ, and its
gradients are not older. Its bound uses σ² instead of σ²/R, which is conservative.

The coefficients of local gossip and CHOCO-SGD
----------------------------------------------
For `local-gossip`, with c = Hλ/(1 − λ)::

    A = H − 1 + c,  N = (H − 1)/2 + Hλ²/(1 − λ²),  Z = c(c + H − 1) + (H − 1)(2H − 1)/6.

For `choco`, with c, α, ρ and s as in the last part of the proof of `drifting`::

    κ = max{1, αs/2} √c/(1 − √c(1 + αs)),
    A = 1/ρ + sκ,  N = (1/√(ρ(2 − ρ)) + κ√s)²,  Z = A².

The limit on δ thus comes from the compressor and not from the spectral gap: α < 2(1 − √c)/(1 + √c).

The theorem of D-PSGD
---------------------
Proof. x̄ moves by the mean gradient. For Lγ ≤ 1, the first step of the descent lemma gives

    E f(x̄_{t+1}) ≤ E f(x̄_t) − (γ/2) E‖∇f(x̄_t)‖² + (γ/2)L² Ξ_t + Lγ²σ²/(2n).

W contracts deviations from the mean by λ, and ‖λa + b‖² ≤ λ‖a‖² + ‖b‖²/(1 − λ). The mean squared
deviation of the local gradients is at most 2L²Ξ_t + 2 mean_i ζ_i², and their noise is independent.
Therefore

    Ξ_{t+1} ≤ (λ + 2L²γ²/(1 − λ)) Ξ_t + 2γ² mean_i ζ_i²/(1 − λ) + γ²σ².

Under the condition the factor of Ξ_t is at most (1 + λ)/2, so Ξ_t never exceeds 2/(1 − λ) times the
additive terms.

The theorem of AD-PSGD
----------------------
Proof. Let Γ = Σ_t E‖∇f_i(v_t)‖², where i is the worker of step t. The first step of the descent
lemma gives

    Σ_t E‖∇f(x̄_t)‖² ≤ 2nF0/γ + LγTσ²/n − (1 − Lγ/n)Γ + Σ_t E‖∇f(x̄_t) − ∇f_i(v_t)‖².

By Schur's test, and because the noise of different steps is uncorrelated, the square root of the
last sum is at most L√(Σ_t E‖x̄_t − v_t‖²) + ζ√T ≤ ALγ√Γ + (Lγ√N σ + ζ)√T. Apply
(u + w)² ≤ 2u² + 2w².
"""

from __future__ import annotations

from asgrad.methods.theorems.theorem import UNBIASED, Theorem


def corrected(*, in_phases: bool = False) -> Theorem:
    """Return the theorem for decentralized methods that correct for data heterogeneity.

    A, N and Z are the method's consensus-error coefficients. If 2 A L γ ≤ 1, the mean over t < T of
    E‖∇f(x̄_t)‖² is at most 2 F0/(γ T) + L γ σ²/n + 4 (A L γ)³ σ²/n + (L γ)² (1 + 14 A L γ) (N
    σ² + Z mean ζ_i²/T), where ζ_i is needed only at x_0.

    Parameters
    ----------
    in_phases : bool
        If True, each worker computes R gradients per step, and a step uses those of the previous
        step. Then 3 L γ ≤ 1 is also required, σ²/R replaces σ², and the first two terms grow by the
        factor 1 + L γ.

    Notes
    -----
    Proof. Let D_t = mean_i ∇f_i(x_i), M = Σ_{t<T} E‖D_t‖² and S = L² Σ_{t<T} Ξ_t. As for D-PSGD,

        Σ_t E‖∇f(x̄_t)‖² ≤ 2F0/γ + LγTσ²/n + S − (1 − Lγ)M.

    Let q = ALγ, and split the gradient of worker i into four parts:

    1. ∇f_i(x_i) − ∇f_i(x̄) adds at most q√S to √S, by Parseval's theorem.
    2. The increments of ∇f_i(x̄) are at most Lγ times the mean gradients and act as step inputs.
       They add q²√(M + Tσ²/n).
    3. ∇f_i(x_0) is a step input.
    4. The noise has conditional mean zero, so its squared responses add to those of part 3.
       Together they are at most b² = (Lγ)²(TNσ² + Z mean_i ζ_i²).

    Hence √S ≤ q√S + q²√(M + Tσ²/n) + b. For q ≤ ½, the inequality
    (qu + (1 − q)v)² ≤ qu² + (1 − q)v² gives

        S ≤ (q³(M + Tσ²/n) + b²/(1 − q))/(1 − q)² ≤ 4q³(M + Tσ²/n) + (1 + 14q)b².

    Since A ≥ 1, we have 4q³ ≤ ½ ≤ 1 − Lγ, and the terms in M can be dropped.

    The table of A, N and Z. The transfer functions follow from the updates, for example
    x⁺ = μx − γy and zy = μy + (z − 1)g for `dsgt`. Its A follows from |z − μ| ≥ 1 − |μ| and
    |z − 1| ≤ 2|z − μ|/(1 + μ), with equality at z = −1. For `d2`, let u = |z − 1|² ≤ 4, so that
    |z² − 2μz + μ|² = μu² − 2μ(1 − μ)u + (1 − μ)². For μ > 0 this is at least (1 − μ)³ and at least
    2√μ(1 − √μ)(1 − μ)u. For μ < 0 it is at least (1 + 3μ)² and at least (1 + 3μ)²u/4. Further,
    N = 2 Σ H_k(H_k − H_{k+1}). For `dsgt`, H_k = (k + 1)μ^k. For `d2`, H_0 = μ and
    H_{k+1} = 2μH_k − μH_{k−1}; multiplying this recurrence by H_k and squaring it gives two
    equations for the sums.

    In phases, x̄ moves by gradients that are one step older, which adds (Lγ)²(M + Tσ²/(nR)) to S.
    It does not move in the first step, where ‖∇f(x_0)‖² ≤ 2LF0. The first two terms of the bound
    therefore grow by the factor 1 + Lγ. The additional condition 3Lγ ≤ 1 ensures
    ½ + (Lγ)² ≤ 1 − Lγ.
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
    A L η) (N σ²/R + Z mean ζ_i²/T), where ζ_i is needed only at x_0.

    Notes
    -----
    Proof. By Young's inequality, momentum multiplies each gain in the proof of `corrected` by at
    most 1/(1 − β), so the bound on S holds with η in place of γ. Let z be the sequence that applies
    −ηḡ_t immediately, where ḡ is the mean gradient. Then z_t − x̄_t = −η Σ_{s<t} β^{t−1−s} ḡ_s. The
    descent lemma with −⟨∇f(z) − ∇f(x̄), D⟩ ≤ ¼‖D‖² + L²‖z − x̄‖² gives

        Σ_t E‖∇f(x̄_t)‖² ≤ 2F0/η + LηTσ²/(nR) + S + 2L² Σ_t E‖z_t − x̄_t‖² − (½ − Lη)M.

    The remaining sum is at most 2η²M/(1 − β)² + 2η²Tσ²/((1 − β²)nR). The positive coefficients of M
    total 4(ALη)³ + 4(Lη)²/(1 − β)² + Lη ≤ 4/27 + 1/9 + 1/6 < ½.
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
    ζ_i²))².

    Notes
    -----
    Proof. Define M and S as in `corrected`. Let q = ALγ ≤ ¼ and b = Lγ√T(√N σ + √(Z mean_i ζ_i²)).
    The next two paragraphs show √S ≤ q√S + p√M + b, with p = 0 for `local-gossip` and p ≤ q − Lγ
    for `choco`. Since q² + 1 − 2q = (1 − q)², the Cauchy–Schwarz inequality gives
    S ≤ (p/q)²M + b²/(1 − 2q). This is at most (1 − Lγ)M + (1 + 4q)b², because p/q ≤ 1 − 1/A and
    A ≥ 1.

    Local gossip. A gradient's contribution to the deviation lasts for at most H − 1 rounds in full,
    then for H rounds scaled by at most λ, then H rounds scaled by λ², and so on. These factors sum
    to at most A, both per gradient and per round, so Schur's test bounds the gain by A. The squared
    noise responses sum to N on average over a period. Heterogeneity contributes at most √(mean_i
    ζ_i²) per round and has accumulated over r + c rounds in round r of a period. Z is the mean of
    (r + c)².

    CHOCO-SGD. Let v be the vector to compress, E‖C(v) − v‖² ≤ c‖v‖² and e = x − x̂, so that
    E‖e⁺‖² ≤ c‖v‖². Along an eigenvector of W, with a = δ(1 − μ),

        x⁺ = (1 − a)x + ae − γg,
        v = (1 + a)e − ax − γg = ((1 + a)z − 1)/(z − 1 + a) e − γ(z − 1)/(z − 1 + a) g.

    Let α be the largest a, s = 2/(2 − α), and ρ the smallest 1 − |1 − a| over μ ≠ 1. On |z| = 1,
    both fractions peak at z = −1, where they are at most 1 + αs and s. The squared noise responses
    of v sum to 2/(2 − a). If √c(1 + αs) < 1, the norm of the sequence e is therefore at most

        √c/(1 − √c(1 + αs)) · γ(√M + s‖deviations of g‖ + σ√(sT)).

    The gain from e to x is max{1, αs/2}, and κ is the product of this gain and the leading factor
    above. The gain from g to x is 1/ρ, and its squared noise responses sum to 1/(ρ(2 − ρ)).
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
