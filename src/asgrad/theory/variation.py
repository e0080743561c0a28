"""How unevenly the workers are heard along a run: AsGrad's sequence correlation, delay variance."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from asgrad.errors import AsgradError, check_flag, check_integer, check_type, check_positive
from asgrad.problems import Problem
from asgrad.problems.base import check_problem
from asgrad.theory.gradients import Gradients
from asgrad.theory.iterates import Visited, check_start, visit
from asgrad.trace import Trace
from asgrad.trace.sequences import arrivals, assignments

_MOST_STEPS = 5000  # of a run whose every period is looked at unless told otherwise


@dataclass(frozen=True, eq=False)
class Variation:
    """σ²_{k,τ} and ν² of AsGrad, Definitions 3 and 4, on some periods of a run.

    Attributes
    ----------
    period : int
        τ, in steps.
    periods : numpy.ndarray
        int64: the k that were looked at.
    n_periods : int
        How many there are.
    correlations : numpy.ndarray
        float64: σ²_{k,τ} of each.
    delay_variance : float
        ν²/T, its mean over the steps in these periods.
    """

    period: int
    periods: np.ndarray
    n_periods: int
    correlations: np.ndarray
    delay_variance: float

    @property
    def correlation(self) -> float:
        """The mean of σ²_{k,τ} over the periods."""
        return float(self.correlations.mean())

    @property
    def is_whole(self) -> bool:
        """Whether every period was looked at."""
        return self.periods.size == self.n_periods

    def __str__(self) -> str:
        """What was looked at."""
        return (
            f"σ²_{{k,τ}} and ν² over {self.periods.size} of {self.n_periods} periods of "
            f"{self.period} steps, evenly spread"
        )


def variation(
    trace: Trace,
    problem: Problem,
    stepsize: float,
    period: int,
    *,
    assigned: bool = False,
    n_periods: int | None = None,
) -> Variation:
    """Return how the gradients that a run used differ in sum from those of f.

    Let h_t(x) = ∇f_{i_t}(x) − ∇f(x), without noise, at the models of the replayed run. Then
    σ²_{k,τ} = max_{j < τ} ‖Σ_{t=kτ}^{min(kτ+j, T−1)} h_t(x_{kτ})‖², and
    ν² = Σ_{t<T} ‖Σ_{j=π_t}^{t−1} h_j(x_{π_j})‖².

    Parameters
    ----------
    trace : Trace
        Every step is one gradient with weight 1.
    problem : Problem
    stepsize : float > 0
    period : int >= 1
        τ; AsGrad's Theorem 1 has ⌊1/(20 L γ)⌋.
    assigned : bool
        The same of the sequence (k_t, α_t) in which workers are asked, for Theorem 2; jobs are
        given out at the current model, so that ν̃² = 0.
    n_periods : int >= 1, optional
        Look at so many periods, evenly spread; by default at all that lie within 5000 steps, or as
        many as make 5000.

    Returns
    -------
    Variation

    Raises
    ------
    AsgradError
        If the run is none of AsGrad's Algorithm 1, or the models do not fit into memory.

    References
    ----------
    Islamov, Safaryan, Alistarh: AsGrad, arXiv 2310.20452, Definitions 3 and 4.
    """
    check_type("variation", "trace", trace, Trace, "ag.Trace.load(path)")
    check_problem("variation", problem)
    check_start("variation", trace, problem)
    check_positive("variation", "stepsize", stepsize)
    check_flag("variation", "assigned", assigned)
    looked = Periods(trace, period, n_periods, assigned)
    return looked.variation(visit(trace, problem, stepsize, looked.steps), Gradients(problem))


class Periods:
    """The periods of a run that are looked at, and at which of its models.

    Parameters as of `variation`.
    """

    def __init__(self, trace: Trace, period: int, n_periods: int | None, assigned: bool):
        self.period = min(
            check_integer("variation", "period", period, minimum=1), max(trace.n_steps, 1)
        )
        self.sequence = assignments(trace) if assigned else arrivals(trace)
        self.first_step = int(assigned)  # to which the first entry of the sequence belongs
        n_entries = self.sequence.worker.size
        if n_entries == 0:
            what = "ask for a gradient after its first step" if assigned else "take a step"
            raise AsgradError(f"variation: the run must {what}, it did not; let it go on longer.")
        self.count = -(-n_entries // self.period)
        if n_periods is None:
            n_periods = max(1, _MOST_STEPS // self.period)
        wanted = min(check_integer("variation", "n_periods", n_periods, minimum=1), self.count)
        self.chosen = np.unique(np.linspace(0, self.count - 1, wanted).round().astype(np.int64))
        self.starts = self.chosen * self.period
        ranges = [np.arange(a, min(a + self.period, n_entries)) for a in self.starts]
        self.sizes = np.array([entries.size for entries in ranges])
        self.entries = np.concatenate(ranges)
        self.summed = self._summed(ranges)

    def _summed(self, ranges: list[np.ndarray]) -> np.ndarray:
        """Return the entries π_t, …, t − 1 of all t that are looked at; none where α_t = t."""
        if self.first_step:
            return np.zeros(0, np.int64)
        reads = self.sequence.read_step
        return np.unique(
            np.concatenate([np.arange(reads[each].min(), each[-1]) for each in ranges])
        )

    @property
    def steps(self) -> np.ndarray:
        """The steps at whose models gradients are needed."""
        return np.union1d(self.starts + self.first_step, self.sequence.read_step[self.summed])

    def variation(self, visited: Visited, gradients: Gradients) -> Variation:
        """Return the variation, from the models at `steps`."""
        starts = np.repeat(self.starts, self.sizes)
        apart = self._apart(visited, gradients, self.entries, starts + self.first_step)
        begins = np.cumsum(self.sizes) - self.sizes
        sums = np.cumsum(apart, axis=0)
        sums -= np.repeat(sums[begins] - apart[begins], self.sizes, axis=0)
        correlations = np.maximum.reduceat(np.square(sums).sum(axis=1), begins)
        return Variation(
            period=self.period,
            periods=self.chosen,
            n_periods=self.count,
            correlations=correlations,
            delay_variance=self._delay_variance(visited, gradients),
        )

    def _delay_variance(self, visited: Visited, gradients: Gradients) -> float:
        """Return the mean of ‖Σ_{j=π_t}^{t−1} h_j(x_{π_j})‖² over the t that are looked at."""
        if self.summed.size == 0:
            return 0.0
        apart = self._apart(visited, gradients, self.summed, self.sequence.read_step[self.summed])
        sums = np.concatenate([np.zeros((1, apart.shape[1])), np.cumsum(apart, axis=0)])
        ends = np.searchsorted(self.summed, self.entries)
        begins = np.searchsorted(self.summed, self.sequence.read_step[self.entries])
        return float(np.square(sums[ends] - sums[begins]).sum(axis=1).mean())

    def _apart(
        self, visited: Visited, gradients: Gradients, entries: np.ndarray, steps: np.ndarray
    ) -> np.ndarray:
        """Return ∇f_i − ∇f, a row an entry: i its worker, at the model of a step of its own."""
        workers, columns = self.sequence.worker[entries], np.searchsorted(visited.steps, steps)
        found = np.empty((entries.size, len(visited.models)))
        for worker in np.unique(workers):
            own = np.flatnonzero(workers == worker)
            at, back = np.unique(columns[own], return_inverse=True)
            local = gradients.local(visited.models[:, at], int(worker)) - visited.slopes[:, at]
            found[own] = local.T[back]
        return found
