"""Koloskova, Stich, Jaggi (arXiv 2206.08307): what a slow worker costs, and whom one waits for."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from math import inf, isinf, isnan, nan
from typing import Any, ClassVar

import numpy as np

from asgrad.engine.replay import Result
from asgrad.engine.simulation import simulate
from asgrad.experiments import Comparison
from asgrad.papers.experiment import Compared, Conclusion
from asgrad.papers.metrics import CLEARLY, best, each, mean_square
from asgrad.papers.verdict import Verdict
from asgrad.problems import LeastSquares, Logistic, Quadratic
from asgrad.times import Fixed

PAPER = "arXiv 2206.08307"


@dataclass(frozen=True)
class KoloskovaSlowWorker(Compared):
    """One worker is 10 to 1000 times slower: constant and delay-adaptive stepsizes.

    Parameters
    ----------
    steps, evaluations : int
    slower : tuple of int
        How many times slower than the other nine the tenth worker is.
    goal : float
        Of the gradient norm, in units of the start's.
    """

    steps: int = 40_000
    evaluations: int = 2000
    slower: tuple[int, ...] = (10, 30, 100, 300, 1000)
    goal: float = 1e-3

    name: ClassVar[str] = "koloskova-slow-worker"
    reference: ClassVar[str] = PAPER

    def __post_init__(self) -> None:
        """Order the slow workers from the fastest, since the last is compared with the first."""
        super().__post_init__()
        object.__setattr__(self, "slower", tuple(sorted(set(self.slower))))

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
        problem = Quadratic(np.linspace(0.1, 1.0, 20), n_workers=10, noise=1e-5)
        return {
            "problem": problem,
            "times": {f"{slower}×": Fixed((1.0,) * 9 + (slower,)) for slower in self.slower},
            "methods": ["pure", "pure+koloskova"],
            "stepsizes": [2.0**-k for k in range(16)],
            "seeds": 1,
            "steps": self.steps,
            "evaluations": self.evaluations,
            "best": "time_to_target",  # for the figure: there a slow worker's gradients show
            "target": self.goal * float(np.linalg.norm(problem.full_gradient(problem.x0))),
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge which stepsize is slowed down by the slow worker, in two measures."""
        constant, adaptive = question["methods"]
        return Conclusion(
            [
                self._slowed(found, constant, "a constant stepsize is slowed down by τ_max", True),
                self._slowed(found, adaptive, "the delay-adaptive stepsize is not", False),
                _averaged(found, constant),
            ]
        )

    def _slowed(self, found: Comparison, method: str, claim: str, slowed: bool) -> Verdict:
        """Judge whether a method needs longer, the slower the slow worker is."""
        (goal,) = found.panels[0].targets
        needed = {
            axis: {
                panel.name: best(
                    found.runs(panel.name, method), partial(_settled, axis=axis, goal=goal)
                )
                for panel in found.panels
            }
            for axis in ("steps", "times")
        }
        ends = {
            axis: min(getattr(run, axis)[-1] for run in found.runs(found.panels[-1].name, method))
            for axis in needed
        }
        slower = [_is_slowed(list(of.values()), ends[axis]) for axis, of in needed.items()]
        return Verdict(
            claim,
            f"steps needed: {each(needed['steps'])}; seconds: {each(needed['times'])}",
            f"until ‖∇f‖ stays below {self.goal:g} of the start's, at the best stepsize: with the "
            f"slowest worker at {'least' if slowed else 'most'} {CLEARLY:g} times as long as with "
            "the first",
            *(None if each is None else each == slowed for each in slower),
        )


def _averaged(found: Comparison, method: str) -> Verdict:
    """Judge a constant stepsize by what theorems bound: the mean of ‖∇f(x_t)‖² along the run."""
    means = {
        panel.name: best(found.runs(panel.name, method), mean_square) for panel in found.panels
    }
    return Verdict(
        "with a constant stepsize the mean of ‖∇f(x_t)‖² over the run grows with τ_max",
        f"mean of ‖∇f(x_t)‖²: {each(means)}",
        f"at the best stepsize at least {CLEARLY:g} times higher with the slowest worker than with "
        "the first",
        by_step=_is_slowed(list(means.values()), inf),
    )


def _is_slowed(numbers: list[float], end: float) -> bool | None:
    """Say whether the last of some numbers is clearly larger than the first; None: not known.

    One that is infinite is above `end`, where its run ended.
    """
    first, last = numbers[0], numbers[-1]
    if len(numbers) < 2 or not 0 < first < inf:
        return None
    if min(last, end) >= CLEARLY * first:
        return True
    return False if last < inf else None


def _settled(run: Result, *, axis: str, goal: float) -> np.ndarray:
    """Return, for every stepsize, from where on ‖∇f‖ stays at or below a goal; infinity: never."""
    above = ~(run.gradient_norm <= goal)
    last = len(above) - np.argmax(above[::-1], axis=0)  # the evaluation after the last one above
    places = np.append(getattr(run, axis).astype(float), np.inf)
    return np.where(above.any(axis=0), places[last], 0.0)


@dataclass(frozen=True)
class KoloskovaMinibatch(Compared):
    """Asynchronous against minibatch SGD at equal time, over a grid of worker times.

    Parameters
    ----------
    until_time : float
        Seconds; a job takes one, or more.
    seeds : int
    batch : int
        Rows of a gradient.
    """

    until_time: float = 400.0
    seeds: int = 3
    batch: int = 16

    name: ClassVar[str] = "koloskova-minibatch"
    reference: ClassVar[str] = PAPER
    data: ClassVar[str] = "w7a"

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
        return {
            "problem": Logistic(
                data, n_workers=10, split="shared", batch=self.batch, regularization=0.01
            ),
            "times": {
                "equal": "fixed",
                "1 to 10 s": "linear",
                "one 10 times slower": Fixed((1.0,) * 9 + (10.0,)),
                "exponential": "exponential",
                "heavy tail": "pareto:tail=1.5",
            },
            "methods": ["sync", "pure"],
            "seeds": self.seeds,
            "until_time": self.until_time,
            "evaluations": 400,
            "best": "time_to_target",
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge whether asynchronous SGD reaches the target no later than minibatch SGD does."""
        times = {
            (line.panel, line.method): line.times_to_target[0][0] if line.times_to_target else inf
            for line in found.lines
        }
        waits, goes = question["methods"]
        said, fast = {}, list[bool | None]()
        for panel in found.panels:
            said[panel.name], is_fast = self._faster(
                times.get((panel.name, waits), inf), times.get((panel.name, goes), inf)
            )
            fast.append(is_fast)
        return Conclusion(
            [
                Verdict(
                    "asynchronous SGD is never slower than minibatch SGD, whatever the workers",
                    "times faster to the target: "
                    + ", ".join(f"{name} {text}" for name, text in said.items()),
                    "time to 1.25 times the gradient norm that tuned minibatch SGD reaches, both "
                    f"at their best stepsizes: at least {1 / CLEARLY:g} times as fast everywhere",
                    by_time=False if False in fast else None if None in fast else True,
                )
            ]
        )

    def _faster(self, waited: float, went: float) -> tuple[str, bool | None]:
        """Return how many times faster asynchronous SGD was, and whether that is enough, if known.

        Who did not arrive would have needed longer than the run.
        """
        if isinf(waited) and isinf(went):
            return f"(neither arrives in {self.until_time:g} s)", None
        ratio = min(waited, self.until_time) / min(went, self.until_time)
        enough = ratio >= 1 / CLEARLY
        if isinf(waited):
            return f"over {ratio:.3g}", enough or None
        if isinf(went):
            return f"under {ratio:.3g}", None if enough else False
        return f"{ratio:.3g}", enough


@dataclass(frozen=True)
class KoloskovaOddData(Compared):
    """Different data, one worker's far from all others': does it matter whether that one is slow?

    f_i(x) = ‖x − c_i‖²/2, c_i = 0 but for one worker. Jobs are assigned to workers drawn uniformly.

    Parameters
    ----------
    steps : int
    early : int
        After how many steps it is judged as well.
    seeds : int
    slower : tuple of float
        How many times slower one of the workers is.
    jobs : int
        How many are under way.
    """

    steps: int = 10_000
    early: int = 1000
    seeds: int = 10
    slower: tuple[float, ...] = (2.0, 5.0, 10.0)
    jobs: int = 50

    name: ClassVar[str] = "koloskova-odd-data"
    reference: ClassVar[str] = PAPER

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
        where = {
            f"{place}, {slower:g}×": (odd, slower)
            for slower in self.slower
            for place, odd in (("fast", 0), ("slow", 9))
        }
        return {
            "problem": {name: _one_odd(odd) for name, (odd, _) in where.items()},
            "times": {name: Fixed((1.0,) * 9 + (slower,)) for name, (_, slower) in where.items()},
            "methods": [f"random:concurrency={self.jobs}"],
            "stepsizes": [2.0 ** (-k / 2) for k in range(24)],
            "seeds": self.seeds,
            "steps": self.steps,
            "evaluations": max(self.steps // 10, 1),
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge whether the error is higher where the odd data lie with the slow worker."""
        delays = {name: self._delay(question, name) for name in question["times"]}
        looks = sorted({min(self.early, self.steps), self.steps})
        return Conclusion([self._judged(found, steps, delays) for steps in looks])

    def _judged(self, found: Comparison, steps: int, delays: dict[str, float]) -> Verdict:
        """Judge by what the theorem bounds: the mean of ‖∇f(x_t)‖² over the first steps."""
        (method,) = {key.method for key in found.results}
        errors = {
            panel.name: best(found.runs(panel.name, method), partial(mean_square, steps=steps))
            for panel in found.panels
        }
        pairs = [(errors[f"slow, {s:g}×"], errors[f"fast, {s:g}×"]) for s in self.slower]
        return Verdict(
            f"over T = {steps} steps the error grows with the delays of the worker whose data are "
            "odd (mean_i ζ_i² τ^i_avg)",
            f"mean of ‖∇f(x_t)‖²: {each(errors)}; τ_avg of the odd worker: {each(delays)}",
            f"at the best stepsize at least {CLEARLY:g} times higher where the odd data are with "
            "the slow worker, everywhere",
            by_step=None
            if any(isnan(delay) for delay in delays.values())
            else all(slow >= CLEARLY * fast for slow, fast in pairs),
        )

    def _delay(self, question: dict[str, Any], panel: str) -> float:
        """Return the mean delay of the gradients of the worker with the odd data."""
        (method,) = question["methods"]
        trace = simulate(method, question["times"][panel], n_workers=10, steps=self.steps)
        odd = 9 if panel.startswith("slow") else 0
        mine = trace.jobs.worker[trace.first_steps >= 0] == odd
        return float(trace.delays[mine].mean()) if mine.any() else nan


def _one_odd(odd: int) -> LeastSquares:
    """Return f_i(x) = ‖x − c_i‖²/2 in R⁴, c_i = 0 but for one worker of ten, 10 away."""
    centers = np.zeros((10, 4))
    centers[odd] = 5.0
    # f_i is a mean over four rows of (a·x − y)²/2, which a = 2 e_k makes the sum.
    rows = np.tile(2.0 * np.eye(4), (10, 1))
    return LeastSquares(rows, 2 * centers.ravel(), n_workers=10, split="contiguous", x0="ones")
