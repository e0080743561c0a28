"""Stepsize rules that depend on past delays, against NumPy implementations of their definitions."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from scipy.optimize import brentq
from scipy.stats import poisson

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.parts.stepsizes.base import compute_factors
from asgrad.methods.recipes import parse_recipe
from asgrad.stepsizes import MindTheStep, StatefulStepsize, Tail
from support import reference
from support.counting_problem import Counting

pytestmark = pytest.mark.slow

N, GAMMA = 3, 0.05
SECONDS = [1.0, 1.37, 4.21]
TIMES = ag.times.Fixed(SECONDS)
PROBLEM = ag.problems.Quadratic(np.linspace(0.1, 1, 6), n_workers=N, heterogeneity=1, noise=0.3)
RULES = [
    "tail",
    "tail:0.4",
    "mind-the-step",
    "mind-the-step:offset=0.06,cap=2,estimates=2",
    "mind-the-step:mean_delay=2,momentum=0.5,max_delay=6",
]


def tail(rule: Tail, past: list[int], gamma: float, delay: int) -> float:
    """1 + A (1 − 2 F(τ)), with F from updates 10 n to 15 n."""
    if len(past) < 15 * N:
        return 1.0
    return 1 + rule.amplitude * (1 - 2 * np.mean(np.array(past[10 * N : 15 * N]) < delay))


def mind_the_step(rule: MindTheStep, past: list[int], gamma: float, delay: int) -> float:
    """α(τ)/α, scaled and capped so that its mean over the delays of the last estimate is 1."""
    mean, longest = rule.mean_delay or N, 150 if rule.max_delay is None else rule.max_delay

    def alpha(tau: int) -> float:
        if tau > longest:
            return 0.0
        if rule.momentum is not None:
            q = 1 / (1 + mean)
            return ((1 - q) / rule.momentum) ** -tau * gamma / q
        remaining = max(0.0, gamma - rule.offset * poisson.cdf(tau - 1, mean))
        return remaining * math.factorial(tau) / mean**tau

    ends = [end for k in range(rule.estimates) if (end := 15 * N * 2**k) <= len(past)]
    if not ends:
        return float(delay <= longest)
    delays, counts = np.unique(past[10 * N : ends[-1]], return_counts=True)
    seen = np.array([alpha(int(tau)) for tau in delays])

    def excess(scale: float) -> float:
        return np.average(np.minimum(rule.cap, scale * seen), weights=counts) - 1

    scale = brentq(excess, 0, 1e12, xtol=1e-300) if excess(1e12) > 0 else 1e300
    return min(rule.cap, scale * alpha(delay))


class Remembering:
    """The stepsize of a gradient, computed from the list of all earlier delays."""

    def __init__(self, text: str) -> None:
        self.rule, self.past = parse_recipe("test", f"pure+{text}").stepsize, []

    def __call__(self, gamma: float, delay: int) -> float:
        formula = tail if isinstance(self.rule, Tail) else mind_the_step
        factor = formula(self.rule, self.past, gamma, delay)
        self.past.append(delay)
        return gamma * factor


@pytest.mark.parametrize("text", RULES)
@pytest.mark.parametrize("size", [1, 2])
def test_replay_matches_reference(text, size):
    """The middle lane diverges and is removed."""
    trace = ag.simulate(f"buffered:{size}+{text}", TIMES, n_workers=N, steps=110)
    result = ag.replay(trace, PROBLEM, [GAMMA, 1e3, 0.2], threads=1)
    key = stream_key(0, Purpose.GRADIENT)
    for lane, gamma in ((0, GAMMA), (2, 0.2)):
        run = reference.Run(
            reference.Buffered(size),
            n_workers=N,
            duration=lambda worker, draw: SECONDS[worker],
            gradient=lambda x, worker, draw: PROBLEM.gradient(x, worker, draw, key=key),
            x0=PROBLEM.x0,
            stepsize=gamma,
            rule=Remembering(text),
        ).play(110)
        assert_allclose(result.models[:, lane], run.models[-1], rtol=1e-9)
    assert (
        ag.replay(trace, PROBLEM, GAMMA, recipe="constant").models != result.models[:, :1]
    ).all()


class InPython(ag.Problem):
    """`PROBLEM` in plain Python, for which the replay loop is interpreted."""

    dim, n_workers = PROBLEM.dim, N

    def gradient(self, x, worker, draw, rng):
        return PROBLEM.gradient(x, worker, draw, key=stream_key(0, Purpose.GRADIENT))

    def loss(self, x):
        return PROBLEM.loss(x)


@pytest.mark.parametrize("text", ["tail", "mind-the-step:offset=0.02"])
def test_interpreted_loop_matches_compiled_loop(text):
    trace = ag.simulate(f"pure+{text}", TIMES, n_workers=N, steps=100)
    one, two = (ag.replay(trace, p, [GAMMA, 0.2], evaluations=0) for p in (PROBLEM, InPython()))
    assert_array_equal(one.models, two.models)


def test_tail_by_hand():
    delays = np.array([9] * 10 + [0, 1, 1, 2, 4] + [0, 1, 2, 3, 4, 5, 1000])
    factors = compute_factors(Tail(), {"n_workers": 1}, GAMMA, delays)
    assert_allclose(factors, [1] * 15 + [2, 1.6, 0.8, 0.4, 0.4, 0, 0])


@pytest.mark.parametrize("n", [4, 32, 1000])
def test_mind_the_step_keeps_mean_and_cap(n):
    """With 1000 workers, the weights τ!/λ^τ underflow a float64."""
    sample = np.random.default_rng(n).poisson(n, 5 * n)
    delays = np.concatenate([np.zeros(10 * n, int), sample, sample, [0, 10 * n + 151]])
    factors = compute_factors(MindTheStep(estimates=1), {"n_workers": n}, GAMMA, delays)
    assert factors[15 * n : -2].mean() == pytest.approx(1)
    assert 0 <= factors.min() <= factors.max() <= 5
    assert factors[-1] == 0


@pytest.mark.parametrize("text", ["tail", "mind-the-step:offset=0.02"])
@pytest.mark.parametrize(
    "method", ["pure", "buffered:4", "ringmaster:2+int8", "rennala:2", "ringleader", "ace"]
)
def test_resumed_training_matches_replay(text, method, tmp_path):
    """The run is interrupted during the first estimate and after it."""
    pytest.importorskip("safetensors")
    options = {"workers": ag.Virtual("exponential"), "evaluate_every": None, "dtype": "float32"}
    recipe, checkpoints = f"{method}+{text}", ag.Checkpoints(tmp_path / "checkpoints")
    for jobs in (38, 101, 250):
        run = ag.train(
            PROBLEM, recipe, GAMMA, jobs=jobs, checkpoints=checkpoints, resume=jobs > 38, **options
        )
    assert_array_equal(run.model, ag.train(PROBLEM, recipe, GAMMA, jobs=250, **options).model)
    assert_array_equal(
        run.model, ag.replay(run.trace, PROBLEM, GAMMA, dtype="float32").models[:, 0]
    )


@pytest.mark.parametrize("text", ["tail", "mind-the-step"])
@pytest.mark.parametrize("scheme", ["locked", "leashed"])
def test_resumed_shared_memory_run_replays_bitwise(text, scheme, tmp_path):
    """The last part of the run is long enough for the threads to overlap."""
    pytest.importorskip("safetensors")
    problem = ag.problems.Tridiagonal(4000, n_workers=N, noise=0.1)
    options = {"checkpoints": ag.Checkpoints(tmp_path / "checkpoints"), "evaluate_every": None}
    for steps in (38, 100, 6000):
        run = ag.train(
            problem, f"pure+{text}", GAMMA, workers=ag.SharedMemory(scheme=scheme), steps=steps,
            resume=steps > 38, **options,
        )  # fmt: skip
    assert_array_equal(run.model, ag.replay(run.trace, problem, GAMMA, evaluations=0).models[:, 0])


@pytest.mark.parametrize("sparse", [False, True])
def test_hogwild_thread_doubles_stepsize_with_tail(sparse):
    """With one thread every delay is 0, so each step after the 15th counts twice."""
    problem = Counting(4, 1, is_sparse=sparse)
    run = ag.train(problem, "pure+tail", 1.0, workers=ag.SharedMemory(), steps=20)
    assert_array_equal(run.model, -25.0)


@dataclass(frozen=True)
class BelowMaximum(StatefulStepsize):
    """Halves the stepsize for a delay that is the longest so far."""

    def parameters(self, run):
        return np.zeros(1)

    @staticmethod
    def kernel(state, stepsize, delay):
        return 0.5 if delay >= state[0] else 1.0

    @staticmethod
    def observe(state, stepsize, delay):
        state[0] = max(state[0], delay)
        return True


def test_user_defined_rule_needs_only_two_kernels():
    recipe = ("pure", BelowMaximum())
    for workers in (ag.Virtual(TIMES), ag.SharedMemory(scheme="leashed")):
        run = ag.train(PROBLEM, recipe, GAMMA, workers=workers, steps=60)
        again = ag.replay(run.trace, PROBLEM, GAMMA, recipe=recipe)
        assert_array_equal(again.models[:, 0], run.model)
    factors = compute_factors(BelowMaximum(), {}, GAMMA, np.array([0, 3, 1, 3]))
    assert factors.tolist() == [0.5, 0.5, 1, 0.5]


def test_faulty_user_defined_rules_are_rejected(error_line):
    class Overruns(BelowMaximum):
        @staticmethod
        def observe(state, stepsize, delay):
            state[1] = delay
            return True

    class Counts(BelowMaximum):
        @staticmethod
        def kernel(state, stepsize, delay):
            state[0] += 1
            return 1.0

    class Blind(BelowMaximum):
        observe = None

    trace = ag.simulate("pure", TIMES, n_workers=N, steps=3)
    for rule, text in ((Overruns, "within its arrays"), (Counts, "not modify"), (Blind, "observe")):
        assert text in error_line(lambda r=rule: ag.replay(trace, PROBLEM, GAMMA, recipe=r()))


def test_certificate_claims_no_rate():
    trace = ag.simulate("ace+tail", TIMES, n_workers=N, steps=80)
    certificate = ag.theory.certify(trace, PROBLEM, GAMMA)
    assert np.isfinite(certificate.measured)
    assert not certificate.rates


def test_invalid_combinations(error_line):
    assert "[0, 1], got 2" in error_line(lambda: Tail(2))
    assert "at least 1, got 0.5" in error_line(lambda: MindTheStep(cap=0.5))
    assert "cannot be combined" in error_line(lambda: MindTheStep(offset=1, momentum=0.5))
