"""Theorems for smooth non-convex objectives that many methods share, with explicit constants.

The proofs use the notation and the descent lemma of docs/reference/derivations.md.
"""

from __future__ import annotations

from asgrad.methods.theorems.theorem import UNBIASED, Theorem

_SOURCE = "descent lemma, docs/reference/derivations.md"
_DRAWN = "the expectation includes the random choice of workers"


def smooth(variance: str, *, delay: str = "0", overlap: str = "0", data: str = "ζ <= 0") -> Theorem:
    """Return the theorem for smooth f and unbiased update directions.

    Let d_t = Σ_j w_j g_j with Σ_j w_j = 1 and E d_t = Σ_j w_j ∇f(x_{π_j}). If L γ + 2 L² γ² D M ≤
    1, the mean over t < T of E‖∇f(x_t)‖² is at most 2 F0/(γ T) + L γ v + 2 L² γ² M v. Without
    delays this is the theorem of Ghadimi and Lan (SIAM J. Optim. 23, 2013). With delays it is that
    of Koloskova, Stich and Jaggi (arXiv 2206.08307) for a constant stepsize, with constants derived
    in docs/reference/derivations.md.

    Parameters
    ----------
    variance : str
        Formula of v, a bound on the variance of a direction.
    delay : str
        Formula of D, the maximum delay.
    overlap : str
        Formula of M, the maximum total weight of jobs that read x_s or an older model and are
        applied after step s.
    data : str
        Condition on the workers' data, or "" for none. The default requires IID data, because some
        workers contribute more often than others.
    """
    noise = f"L * γ * {variance}"
    rate = {"speed": "2 * F0 / (γ * T)", "noise": noise}
    if delay == "0":
        largest, condition = "1 / L", "L * γ <= 1"
    else:
        largest = f"2 / (L * (1 + sqrt(1 + 8 * {delay} * {overlap})))"
        condition = f"L * γ + 2 * (L * γ)**2 * {delay} * {overlap} <= 1"
        rate["delay"] = f"2 * (L * γ)**2 * {overlap} * {variance}"
    return Theorem(
        _SOURCE,
        stepsize={"speed": largest, "noise": f"sqrt(2 * F0 / (L * T * {variance}))"},
        rate=rate,
        conditions=(condition, *([data] if data else [])),
        assumes=(f"{UNBIASED}; {_DRAWN}" if "ζ" in variance else UNBIASED,),
    )


def adaptive(
    source: str, largest: str, *, reach: str, spared: str, same_data: bool = True
) -> Theorem:
    """Return the theorem for smooth f where a gradient of delay τ is scaled by φ(τ) <= 1.

    Let D >= φ(τ) τ, and let 1/s be a lower bound on the mean of φ. If L γ + 2 L² γ² D τ_C ≤ 1, the
    mean of E‖∇f(x_t)‖², weighted by the factors of step t, is at most 2 F0 s/(γ T) + L γ σ² + 2 L²
    γ² τ_C σ². On non-IID data the terms with τ_C double and 2 ζ² is added. The papers omit the
    constants.

    Parameters
    ----------
    source : str
        Citation of the theorem.
    largest : str
        Formula of the largest γ that satisfies the condition.
    reach : str
        Formula of D.
    spared : str
        Formula of s.
    same_data : bool
        If True, the theorem requires IID data.

    Notes
    -----
    Proof. Let Φ_t = Σ_j w_j φ(τ_j). Repeat the descent lemma with a_j = w_j φ(τ_j) in place of w_j.
    The variance of d_t is at most σ²Φ_t. In the sum over t and j, G_s has the coefficient L²γ³ Σ
    a_j τ_j, summed over the jobs that read x_s or an older model and are applied later. Their
    weights w_j total at most τ_C, and φ(τ_j) τ_j ≤ D.
    """
    factor, extra_terms = ("2", {}) if same_data else ("4", {"heterogeneity": "2 * ζ**2"})
    return Theorem(
        f"{source}, constants from docs/reference/derivations.md",
        stepsize={"speed": largest, "noise": "sqrt(2 * F0 / (L * T * σ**2))"},
        rate={
            "speed": f"2 * F0 * ({spared}) / (γ * T)",
            "noise": "L * γ * σ**2",
            "delay": f"{factor} * (L * γ)**2 * τ_C * σ**2",
            **extra_terms,
        },
        conditions=(
            f"L * γ + {factor} * (L * γ)**2 * τ_C * {reach} <= 1",
            *(("ζ <= 0",) if same_data else ()),
        ),
        assumes=(UNBIASED,),
    )


def balanced(delay: str) -> Theorem:
    """Return the noise-free theorem for steps that give every worker the weight 1/n.

    Let d_t = Σ_j w_j ∇f_{i_j}(x_{π_j}) with Σ w_j = 1/n over each worker's jobs; a gradient may be
    used in many steps. If L γ + (L γ D)² ≤ 1, the mean over t < T of ‖∇f(x_t)‖² is at most 2 F0/(γ
    T) for any data split.

    Parameters
    ----------
    delay : str
        Formula of D, the maximum age of a gradient, in steps, at any step that uses it.

    Notes
    -----
    Proof. Follow the descent lemma with ‖∇f(x_t) − d_t‖² ≤ L² Σ_j w_j ‖x_t − x_{π_j}‖² ≤ L²γ²D
    Σ_{s=t−D}^{t−1} ‖d_s‖². Each s appears at most D times.
    """
    return Theorem(
        _SOURCE,
        stepsize={"speed": f"2 / (L * (1 + sqrt(1 + 4 * {delay}**2)))"},
        rate={"speed": "2 * F0 / (γ * T)"},
        conditions=(f"L * γ + (L * γ * {delay})**2 <= 1", "σ <= 0"),
    )


def balanced_with_noise(delay: str) -> Theorem:
    """Return the theorem for noisy gradients and steps that give every worker the weight 1/n.

    The noise of a reused gradient affects the models at which later gradients are computed. If 2 L
    γ + L γ D + 2 (L γ D)² ≤ 1, the mean over t < T of E‖∇f(x_t)‖² is at most 2 F0/(γ T) + (2 L
    γ + 3 L γ D + 2 (L γ D)²) σ²/n.

    Parameters
    ----------
    delay : str
        Formula of D, as in `balanced`.

    Notes
    -----
    Proof. Write d_t = D_t + N_t, where the noise satisfies E‖N_t‖² ≤ v = σ²/n. As in `balanced`,

        −⟨∇f(x_t), D_t⟩ ≤ −½‖∇f(x_t)‖² − ½‖D_t‖² + ½L²γ²D Σ_{s=t−D}^{t−1} ‖d_s‖².

    Since E⟨∇f(x_{t−D}), N_t⟩ = 0,

        −E⟨∇f(x_t), N_t⟩ ≤ Lγ Σ_{s=t−D}^{t−1} E‖d_s‖‖N_t‖ ≤ Lγ Σ_{s=t−D}^{t−1} E(¼‖d_s‖² + ‖N_t‖²).

    Apply ‖d_s‖² ≤ 2‖D_s‖² + 2‖N_s‖² here and in the smoothness term, and sum over t:

        (γ/2) Σ_t E‖∇f(x_t)‖² ≤ F0 + Tγv (Lγ + 3/2 LγD + (LγD)²)
                                + γ Σ_t E‖D_t‖² (−½ + Lγ + ½LγD + (LγD)²).

    The condition makes the last term nonpositive.
    """
    root = f"sqrt((2 + {delay})**2 + 8 * {delay}**2)"
    return Theorem(
        _SOURCE,
        stepsize={
            "speed": f"2 / (L * (2 + {delay} + {root}))",
            "noise": f"sqrt(2 * F0 * n / (L * T * σ**2 * (2 + 3 * {delay})))",
        },
        rate={
            "speed": "2 * F0 / (γ * T)",
            "noise": "2 * L * γ * σ**2 / n",
            "delay": f"(3 * L * γ * {delay} + 2 * (L * γ * {delay})**2) * σ**2 / n",
        },
        conditions=(f"2 * L * γ + L * γ * {delay} + 2 * (L * γ * {delay})**2 <= 1",),
        assumes=(UNBIASED,),
    )


def random_assignment(source: str) -> Theorem:
    """Return the theorem for non-IID data where each job goes to a uniformly random worker.

    Each step averages b gradients, and M = τ_C/b − 1. If L γ max(2, τ_C/b) + 4 L² γ² M τ_max ≤ 1,
    the mean over t < T of E‖∇f(x_t)‖² is at most 4 F0/(γ T) + (1 + τ_C/(b T)) (2 L γ (σ² + mean
    ζ_i²)/b + 4 L² γ² M mean(ζ_i² τ_i)) + 2 L² γ² M σ²/b. τ_i is the mean delay of worker i, so
    the cost of a straggler grows with the heterogeneity of its data.

    Koloskova et al. (Algorithm 2) omit the constants, and state the complexity O((σ² + ζ²)/ε² +
    √(τ_avg mean(ζ_i² τ_i))/ε^(3/2) + √(τ_avg τ_max)/ε).

    Parameters
    ----------
    source : str
        Citation of the theorem.

    Notes
    -----
    Proof. Let v = (σ² + mean_i ζ_i²)/b. Define a virtual iterate that applies each job when it is
    assigned: y_0 = x_0 and y_{t+1} = y_t − (γ/b) Σ g_k(x_t), summed over the b jobs assigned at x_t
    (τ_C jobs at x_0). The workers are drawn independently of x_t and y_t. If no job is lost, the
    mean of these gradients therefore has expectation ∇f(x_t) and variance at most v. For t > 0,
    smoothness gives

        E f(y_{t+1}) ≤ E f(y_t) − (γ/2)(1 − Lγ) E‖∇f(x_t)‖² + (γ/2)L² E‖x_t − y_t‖² + Lγ²v/2.

    The initial jobs decrease f by γ(τ_C/b)(1 − Lγτ_C/(2b)) ‖∇f(x_0)‖², up to a noise term
    Lγ²vτ_C/(2b). The iterates x_t and y_t differ by τ_C − b jobs, whose noise is independent of the
    models that they read:

        E‖x_t − y_t‖² ≤ γ²Mσ²/b + 2γ²(M/b) Σ_j (E‖∇f(x_{π_j})‖² + ζ_j²).

    In the sum over t, job j appears τ_j ≤ τ_max times. Worker i has a fraction 1/n of the bT + τ_C
    jobs, and each appears τ_i times on average. Under the condition, every E‖∇f(x_t)‖² keeps a
    coefficient of at least γ/4.
    """
    concurrency, overlap, startup = "max(2, τ_C / b)", "(τ_C / b - 1)", "(1 + τ_C / (b * T))"
    return Theorem(
        f"{source}, constants from docs/reference/derivations.md",
        stepsize={
            "speed": f"2 / (L * ({concurrency} + sqrt({concurrency}**2 + 16 * {overlap} * τ_max)))",
            "noise": "sqrt(2 * F0 * b / (L * T * (σ**2 + mean(ζ_i**2))))",
            "heterogeneity": f"(F0 / (2 * L**2 * T * {overlap} * mean(ζ_i**2 * τ_i)))**(1/3)",
        },
        rate={
            "speed": "4 * F0 / (γ * T)",
            "noise": f"2 * L * γ * {startup} * (σ**2 + mean(ζ_i**2)) / b",
            "delay": f"2 * (L * γ)**2 * {overlap} * σ**2 / b",
            "heterogeneity": f"4 * (L * γ)**2 * {startup} * {overlap} * mean(ζ_i**2 * τ_i)",
        },
        conditions=(
            f"L * γ * {concurrency} + 4 * (L * γ)**2 * {overlap} * τ_max <= 1",
            "ζ * wasted <= 0",
        ),
        assumes=(f"{UNBIASED}; {_DRAWN}",),
    )


def multiple_local_steps() -> Theorem:
    """Return the theorem for smooth f where a job sums the gradients of several local steps.

    A job has at most H gradients, a step has h on average, and η is the local stepsize of
    `LocalSteps`. Let M = min(τ_max, τ_C). If 2 L γ H + 4 (L γ H)² τ_max M + 2 (L η H)² ≤ 1, the
    mean of E‖∇f(x_t)‖² over t < T, weighted by the number of gradients in step t, is at most 2
    F0/(γ h T) + 2 L γ σ² + (4 (L γ H)² M + 2 (L η H)²) σ²/h. The data must be IID.

    Slower workers may therefore take fewer local steps, as in Liu et al., arXiv 2401.09135.

    Notes
    -----
    Proof. Repeat the descent lemma with the local iterates y in place of x_π. Later gradients
    depend on the noise of earlier ones, so separate noise and mean with ‖a + b‖² ≤ 2‖a‖² + 2‖b‖².
    The path from x_t to y has at most D server steps and fewer than H local steps; the local steps
    contribute 2(LηH)².
    """
    overlap, margin = "min(τ_max, τ_C)", "max(0, 1 - 2 * (L * η * H)**2)"
    return Theorem(
        _SOURCE,
        stepsize={
            "speed": f"{margin} / (L * H * (1 + sqrt(1 + 4 * τ_max * {overlap} * {margin})))",
            "noise": "sqrt(F0 / (L * h * T * σ**2))",
        },
        rate={
            "speed": "2 * F0 / (γ * h * T)",
            "noise": "2 * L * γ * σ**2",
            "delay": f"4 * (L * γ * H)**2 * {overlap} * σ**2 / h",
            "drift": "2 * (L * η * H)**2 * σ**2 / h",
        },
        conditions=(
            f"2 * L * γ * H + 4 * (L * γ * H)**2 * τ_max * {overlap} + 2 * (L * η * H)**2 <= 1",
            "ζ <= 0",
        ),
        assumes=(UNBIASED,),
    )


def varying_weights() -> Theorem:
    """Return the theorem for delay-free steps whose total weight varies from step to step.

    The total weight Σ_j w_j of a step has mean s and maximum s_max, and w = Σ w_j²/Σ w_j over the
    run. If s_max L γ ≤ 1, the mean of E‖∇f(x_t)‖², weighted by the total weight of step t, is at
    most 2 F0/(s γ T) + L γ w σ². The data must be IID, and the weights may depend only on the
    worker times.

    For MindFlayer, the bound does not require the success probabilities p_i in the weights to be
    correct. Even correct ones leave a step biased, because successful trials finish sooner and are
    overrepresented among the first B. For n workers with equal p, s lies between 1 and
    1 + (n − 1)/B. asgrad therefore reads the weights from the trace.

    Notes
    -----
    Proof. Let s_t be the total weight of step t. Conditioned on the times, E f(x_{t+1}) ≤ E
    f(x_t) − γs_t(1 − Lγs_t/2) E‖∇f(x_t)‖² + (Lγ²/2) Σ_j w_j²σ². Sum over t.
    """
    return Theorem(
        _SOURCE,
        stepsize={
            "speed": "1 / (s_max * L)",
            "noise": "sqrt(2 * F0 / (L * T * s * w * σ**2))",
        },
        rate={"speed": "2 * F0 / (s * γ * T)", "noise": "L * γ * w * σ**2"},
        conditions=("s_max * L * γ <= 1", "ζ <= 0"),
        assumes=(UNBIASED,),
    )
