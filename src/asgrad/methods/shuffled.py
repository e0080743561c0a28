# mypy: allow-untyped-defs
"""Shuffled asynchronous SGD, and SGD with random reshuffling of the workers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_flag, check_integer
from asgrad.kernels import compiled, inlined
from asgrad.kernels.random import Purpose, shuffle, stream_key
from asgrad.methods.base import RULE, CompiledMethod, MethodInit, check_at_most
from asgrad.methods.batching import add_to_batch
from asgrad.methods.decisions import assign
from asgrad.methods.theorems import Theorem, smooth

# State layout: the random stream's key and position (as `shuffle` expects), b, the arrival count,
# the shuffle mode, the position r in the permutation (n: exhausted), and the permutation χ.
_WAIT, _COUNT, _ONCE, _NEXT, _ORDER = 2, 3, 4, 5, 6


@inlined
def _next_worker(state):
    """Return the next worker of the permutation; at its end, reshuffle unless `once` is set."""
    order = state[_ORDER:]
    if state[_NEXT] == order.size:
        if state[_ONCE] < 2:  # 0: always reshuffle; 1: shuffle once; 2: already shuffled once
            shuffle(state, order, order.size)
            if state[_ONCE] == 1:
                state[_ONCE] = 2
        state[_NEXT] = 0
    worker = order[state[_NEXT]]
    state[_NEXT] += 1
    return worker


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """After b arrivals, step with their mean and assign the next b workers of the permutation."""
    if add_to_batch(state, _WAIT, _COUNT, out):
        for _ in range(state[_WAIT]):
            assign(out, _next_worker(state))


@dataclass(frozen=True)
class Shuffled(CompiledMethod):
    """Shuffled asynchronous SGD assigns jobs by cycling through random worker permutations.

    x_{t+1} = x_t − γ g_{i_t}(x_{π_t}), k_{t+1} = χ(r), r ← r + 1, α_{t+1} = t + 1. At r = n, a new
    permutation χ is sampled and r is reset to 0. Each worker receives exactly one job per
    permutation.

    Stepsize (bounded gradients): 30 L n γ ≤ 1. Rate: a n + (a σ²)^½ + (a √n ζ)^⅔ + (a G n)^⅔, with
    a = L F0 / T. It improves on `Random` for strongly non-IID data (ζ ≥ √(n ε)) and has no
    advantage on IID data.

    Examples
    --------
    Each group of three jobs goes to all three workers, regardless of their speeds.

    >>> import asgrad as ag
    >>> method = ag.methods.Shuffled()  # or "shuffled"
    >>> trace = ag.simulate(method, ag.times.Fixed([1, 2, 9]), n_workers=3, steps=9)
    >>> trace.jobs.worker.reshape(4, 3).tolist()
    [[0, 1, 2], [2, 0, 1], [1, 2, 0], [0, 1, 2]]

    Parameters
    ----------
    once : bool
        Shuffle once and reuse that permutation.
    wait : int, 1 <= wait <= concurrency
        Gradients per step, b. After a step, the next b workers of the permutation get jobs. The
        paper has b = 1; larger values combine this method with its waiting variants.
    concurrency : int, 1 <= concurrency <= n_workers, optional
        Number of initial jobs, assigned to the first workers of the first permutation. By default
        every worker gets one job, and the first permutation starts after that.

    References
    ----------
    Islamov, Safaryan, Alistarh: AsGrad, arXiv 2310.20452, Algorithm 6. Deviations: `wait` and
    `concurrency` are not in the paper.
    """

    once: bool = False
    wait: int = 1
    concurrency: int | None = None

    name: ClassVar[str] = "shuffled"
    reference: ClassVar[str] = "AsGrad, arXiv 2310.20452, Alg. 6"
    favors_fast_workers: ClassVar[bool] = False
    any_worker: ClassVar[bool] = True
    theorems: ClassVar[tuple[Theorem, ...]] = (
        smooth("σ**2 / b", delay="τ_max", overlap="min(τ_max, τ_C / b)"),
        Theorem(
            "AsGrad, arXiv 2310.20452, Table 1",
            stepsize={
                "delay": "1 / (30 * L * n)",
                "noise": "sqrt(F0 / (L * σ**2 * T))",
                "heterogeneity": "(F0 / (L**2 * n * ζ**2 * T))**(1/3)",
                "drift": "(F0 / (L**2 * n**2 * G**2 * T))**(1/3)",
            },
            rate={
                "delay": "a * n",
                "noise": "sqrt(a * σ**2)",
                "heterogeneity": "(a * sqrt(n) * ζ)**(2/3)",
                "drift": "(a * G * n)**(2/3)",
            },
            conditions=("30 * L * γ * n <= 1", "b <= 1", "ζ * wasted <= 0"),
            up_to_constants=True,
        ),
    )

    def __post_init__(self) -> None:
        check_flag("Shuffled", "once", self.once)
        check_integer("Shuffled", "wait", self.wait, minimum=1)
        if self.concurrency is not None:
            check_integer("Shuffled", "concurrency", self.concurrency, minimum=1)

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return b, the gradients per step, for use in the formulas of the convergence theorems."""
        return {"b": self.wait}

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state: jobs for all workers, or for `concurrency` shuffled ones."""
        concurrency = self.concurrency or n_workers
        check_at_most("Shuffled", "concurrency", concurrency, n_workers, "the number of workers")
        check_at_most("Shuffled", "wait", self.wait, concurrency, "the concurrency")
        head = [stream_key(seed, Purpose.METHOD), 0, self.wait, 0, int(self.once), n_workers]
        state = np.concatenate([np.array(head, np.int64), np.arange(n_workers)])
        if self.concurrency is None:
            workers = np.arange(n_workers)
        else:
            workers = np.array([_next_worker(state) for _ in range(concurrency)], np.int64)
        return MethodInit(state, workers, _rule, 0)


@dataclass(frozen=True)
class Reshuffling(CompiledMethod):
    """SGD with random reshuffling visits the workers one at a time in a random order per epoch.

    x_{t+1} = x_t − γ g_{χ(t mod n)}(x_t). There is no delay and no parallelism, so this baseline
    isolates the effect of the worker order.

    Stepsize: 20 n L γ ≤ 1. Rate: a n + (a √n ζ)^⅔, with a = L F0 / T.

    Examples
    --------
    The workers compute one after another, so an epoch takes 1 + 2 + 4 = 7 s in any order.

    >>> import asgrad as ag
    >>> method = ag.methods.Reshuffling()  # or "reshuffling"
    >>> trace = ag.simulate(method, ag.times.Fixed([1, 2, 4]), n_workers=3, steps=6)
    >>> trace.jobs.worker[:6].tolist()
    [2, 0, 1, 1, 2, 0]
    >>> trace.step_times.tolist()
    [4.0, 5.0, 7.0, 9.0, 13.0, 14.0]

    Parameters
    ----------
    once : bool
        Shuffle once and reuse that permutation.

    References
    ----------
    Special case of AsGrad, arXiv 2310.20452, Table 1. Deviations: none.
    """

    once: bool = False

    name: ClassVar[str] = "reshuffling"
    reference: ClassVar[str] = "AsGrad, arXiv 2310.20452, Table 1"
    favors_fast_workers: ClassVar[bool] = False
    any_worker: ClassVar[bool] = True
    theorems: ClassVar[tuple[Theorem, ...]] = (
        smooth("σ**2"),
        Theorem(
            "AsGrad, arXiv 2310.20452, Table 1",
            stepsize={
                "speed": "1 / (20 * n * L)",
                "heterogeneity": "(F0 / (L**2 * n * ζ**2 * T))**(1/3)",
            },
            rate={"speed": "a * n", "heterogeneity": "(a * sqrt(n) * ζ)**(2/3)"},
            conditions=("20 * n * L * γ <= 1", "σ <= 0", "ζ * wasted <= 0"),
            up_to_constants=True,
        ),
    )

    def __post_init__(self) -> None:
        check_flag("Reshuffling", "once", self.once)

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state of `Shuffled` with a single job in flight."""
        return Shuffled(once=self.once, concurrency=1).begin(n_workers, seed)
