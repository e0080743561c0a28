"""What theory must know of a run: the problem's constants, and how fast its workers are."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from asgrad._runs.keys import BASELINE, Key, paces
from asgrad.engine.replay import replay
from asgrad.engine.simulation import simulate
from asgrad.errors import AsgradError
from asgrad.problems import Problem
from asgrad.problems.base import CompiledProblem
from asgrad.theorems import Constants, Source
from asgrad.theorems.constants import SYMBOLS
from asgrad.theory import estimate_constants, time_lower_bound
from asgrad.theory.gradients import Gradients
from asgrad.times import AnyTimes
from asgrad.trace import Trace

_PATIENCE = 3.0  # seconds for the constants, and for the rounds: one waits for the end of a run
_EVALUATIONS = 400  # of f and ∇f that the constants take, mostly less; f* takes most
_CALLS, _CALL_SECONDS = 35, 1e-5  # for every worker, however small the data
_GRID = 2.0 ** np.arange(-4, 4)  # over L
_LOOKS = 40


@dataclass(frozen=True, eq=False)
class ProblemDifficulty:
    """What a problem asks for, whoever computes.

    Attributes
    ----------
    constants : Constants
        Unknown where they would take long.
    rounds, norms : numpy.ndarray
        After how many steps tuned synchronous SGD was at which ‖∇f‖, float64: rising, falling.
    """

    constants: Constants
    rounds: np.ndarray
    norms: np.ndarray

    @classmethod
    def of(cls, problem: Problem, n_rounds: int) -> ProblemDifficulty:
        """Measure them if that takes a few seconds at most.

        It does for linear models and quadratics, whose L is known, unless they are large; how long
        it takes follows from one gradient. `n_rounds` are tried, or as many as there is time for.
        """
        unknown = cls(Constants(), np.zeros(0), np.zeros(0))
        if not (isinstance(problem, CompiledProblem) and np.isfinite(problem.smoothness)):
            return unknown
        gradients, x0 = Gradients(problem), np.asarray(problem.x0)[:, None]
        evaluation = _seconds(lambda: gradients.full(x0))
        calls = problem.n_workers * _CALLS * _CALL_SECONDS
        if _EVALUATIONS * evaluation + calls > _PATIENCE:
            return unknown
        lanes = np.repeat(x0, _GRID.size, axis=1)
        step = problem.n_workers * _seconds(lambda: gradients.sampled(lanes, 0, 0))
        left = 0.25 * _PATIENCE - _LOOKS * _seconds(lambda: gradients.full(lanes))
        affordable = 2 ** int(math.log2(max(left / max(step, 1e-9), 1.0)))
        try:
            return cls(estimate_constants(problem), *_descent(problem, min(n_rounds, affordable)))
        except AsgradError:  # f cannot be evaluated where it starts
            return unknown

    def lower_bound(
        self, speeds: np.ndarray, norm: float, leaves: np.ndarray | float = math.inf
    ) -> float:
        """Return the least seconds in which theory lets workers reach a ‖∇f‖; NaN if not known.

        The lower bound of `ag.theory.time_lower_bound` is about the hardest f with these constants. Here
        L F0/ε, its number of rounds, is such that synchronous SGD takes as many as it did. `speeds`
        are seconds a gradient of every worker, `leaves` when each goes for good: from then on the
        others do what is left, at the rate that is theirs.
        """
        there = np.flatnonzero(self.norms <= norm)
        if not there.size:
            return math.nan
        rounds = self.rounds[there[0]]
        noise = self.constants.variance / (speeds.size * norm**2)
        gap = max(float(rounds), 1.0) / (1.0 + noise) * norm**2
        scaled = self.constants.replace(smoothness=1.0, f_start=gap, f_star=0.0)
        same = not self.constants.heterogeneity > 0
        leaves = np.broadcast_to(leaves, speeds.shape)
        now, left = 0.0, 1.0  # seconds, and the share that is not done
        for end in np.unique(leaves):
            whole = float(time_lower_bound(speeds[leaves >= end], scaled, norm**2, same_data=same))
            if now + left * whole <= end:
                return now + left * whole
            now, left = float(end), left - (end - now) / whole
        return math.inf


def _seconds(call: Callable[[], Any]) -> float:
    """Return how long a call takes on a processor of its own, whoever else computes now."""
    took = []
    for _ in range(2):  # the first may compile
        start = time.thread_time()
        call()
        took.append(time.thread_time() - start)
    return min(took)


def _descent(problem: Problem, n_rounds: int) -> tuple[np.ndarray, np.ndarray]:
    """Return after how many steps of synchronous SGD ‖∇f‖ is lower than ever, and how low.

    At whichever stepsize gets there first.
    """
    trace = simulate(BASELINE, "fixed", n_workers=problem.n_workers, steps=max(n_rounds, 1))
    steps = np.unique(np.geomspace(1, trace.n_steps, _LOOKS).round().astype(int))
    found = replay(trace, problem, _GRID / problem.smoothness, evaluations=[0, *steps.tolist()])
    norms = np.fmin.accumulate(np.nan_to_num(found.gradient_norm, nan=np.inf).min(axis=1))
    lower = np.append(True, np.diff(norms) < 0)
    return found.steps[lower].astype(np.float64), norms[lower]


@dataclass(frozen=True, eq=False)
class TheoryInputs:
    """On what theory's words about some runs rest.

    Attributes
    ----------
    demands : Demands
    paces : numpy.ndarray
        Seconds that each worker takes for a gradient, float64; infinity for one that never answers.
    leaves : numpy.ndarray
        When each goes for good, float64, seconds; infinity for one that stays.
    """

    difficulty: ProblemDifficulty
    paces: np.ndarray
    leaves: np.ndarray

    @classmethod
    def of(cls, demands: ProblemDifficulty, paces: np.ndarray, trace: Trace) -> TheoryInputs:
        """Return them with workers as far as a run saw them: who is away at its end has gone."""
        leaves = np.full(trace.n_workers, np.inf)
        worker, begin, back = trace.absences
        leaves[worker[np.isnan(back)]] = begin[np.isnan(back)]
        return cls(demands, paces, leaves)

    def lower_bound(self, norm: float) -> float:
        """Return the least seconds in which theory lets these workers reach a ‖∇f‖."""
        return self.difficulty.lower_bound(self.paces, norm, self.leaves)

    def to_dict(self) -> dict[str, Any]:
        """Return the same as plain numbers, lists and texts."""
        constants = self.difficulty.constants
        return {
            "constants": {name: float(getattr(constants, name)) for name in SYMBOLS},
            "sources": {k: asdict(v) for k, v in constants.sources.items() if k in SYMBOLS},
            "rounds": self.difficulty.rounds.tolist(),
            "norms": self.difficulty.norms.tolist(),
            "paces": self.paces.tolist(),
            "leaves": self.leaves.tolist(),
        }

    @classmethod
    def from_dict(cls, said: dict[str, Any]) -> TheoryInputs:
        """Return what `to_dict` made, from a file that has null for NaN and infinity."""
        numbers: dict[str, Any] = {k: _number(v) for k, v in said["constants"].items()}
        sources = {
            name: Source(**{**source, "error": _number(source["error"])})
            for name, source in said["sources"].items()
        }
        constants = Constants(**numbers, sources=sources)
        demands = ProblemDifficulty(constants, np.array(said["rounds"]), np.array(said["norms"]))
        paces = _seconds_of(said["paces"])
        leaves = _seconds_of(said.get("leaves", [None] * paces.size))  # older ones lack them
        return cls(demands, paces, leaves)


def _number(said: float | None) -> float:
    """Return a number that was written; NaN for none."""
    return math.nan if said is None else said


def _seconds_of(said: list[float | None]) -> np.ndarray:
    """Return seconds that were written; infinity for none."""
    return np.array([math.inf if each is None else each for each in said])


class LazyTheoryInputs(Mapping[str, TheoryInputs]):
    """The grounds of a comparison's panels, found out when they are asked for.

    Parameters
    ----------
    panels : mapping
        By name, the problem and its worker times.
    traces : mapping
        By panel, method and seed.
    """

    def __init__(self, panels: Mapping[str, tuple[Problem, AnyTimes]], traces: Mapping[Key, Trace]):
        self._panels, self._traces = panels, traces
        self._demands: dict[int, ProblemDifficulty] = {}  # panels may share their problem
        self._known: dict[str, TheoryInputs] = {}

    def __getitem__(self, panel: str) -> TheoryInputs:
        """Return those of one panel."""
        if panel not in self._known:
            problem, times = self._panels[panel]
            if id(problem) not in self._demands:
                n_gradients = max(trace.n_gradients for trace in self._traces.values())
                n_rounds = math.ceil(n_gradients / problem.n_workers)
                self._demands[id(problem)] = ProblemDifficulty.of(problem, n_rounds)
            speeds = paces(times, problem.n_workers)
            longest = max(
                (trace for key, trace in self._traces.items() if key.panel == panel),
                key=lambda trace: trace.header.end_time,
            )
            self._known[panel] = TheoryInputs.of(self._demands[id(problem)], speeds, longest)
        return self._known[panel]

    def __iter__(self) -> Iterator[str]:
        """Go through the panels' names."""
        return iter(self._panels)

    def __len__(self) -> int:
        """Return how many there are."""
        return len(self._panels)
