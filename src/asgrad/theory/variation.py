"""AsGrad's sequence correlation and delay variance, which measure uneven worker participation."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from asgrad._base.encoding import printable
from asgrad.errors import AsgradError, check_flag, check_integer, check_positive, check_type
from asgrad.problems import Problem
from asgrad.problems.validation import check_problem
from asgrad.theory.gradients import Gradients
from asgrad.theory.iterates import Iterates, check_start, collect_iterates
from asgrad.trace import Trace
from asgrad.trace.sequences import arrivals, assignments

_DEFAULT_STEPS = 5000  # the default periods cover at most this many steps


@dataclass(frozen=True, eq=False)
class Variation:
    """σ²_{k,τ} and ν² of AsGrad's Definitions 3 and 4, on selected periods of a run.

    Attributes
    ----------
    period : int
        τ, the length of a period in steps.
    periods : numpy.ndarray
        The indices k of the evaluated periods; int64.
    n_periods : int
        Total number of periods in the run.
    correlations : numpy.ndarray
        σ²_{k,τ} of each evaluated period; float64.
    delay_variance : float
        ν²/T, averaged over the steps of the evaluated periods.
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
        """True if every period was evaluated."""
        return self.periods.size == self.n_periods

    @printable
    def __str__(self) -> str:
        """Describe the evaluated periods."""
        return (
            f"σ²_{{k,τ}} and ν² over {self.periods.size} of {self.n_periods} periods of "
            f"{self.period} steps, evenly spaced"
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
    """Compute the sequence correlation σ²_{k,τ} and the delay variance ν² of a run.

    Let h_t(x) = ∇f_{i_t}(x) − ∇f(x), without noise, at the models of the replayed run. Then
    σ²_{k,τ} = max_{j < τ} ‖Σ_{t=kτ}^{min(kτ+j, T−1)} h_t(x_{kτ})‖², and
    ν² = Σ_{t<T} ‖Σ_{j=π_t}^{t−1} h_j(x_{π_j})‖².

    Parameters
    ----------
    trace : Trace
        A run in which every step applies one gradient with weight 1.
    problem : Problem
        The problem of the run.
    stepsize : float > 0
        γ, the stepsize of the run.
    period : int >= 1
        τ, in steps; AsGrad's Theorem 1 uses ⌊1/(20 L γ)⌋.
    assigned : bool
        If True, use the assignment sequence (k_t, α_t) of Theorem 2 instead of the arrivals. Jobs
        are assigned at the current model, so ν̃² = 0.
    n_periods : int >= 1, optional
        Number of evenly spaced periods to evaluate; by default as many as cover 5000 steps.

    Returns
    -------
    Variation

    Raises
    ------
    AsgradError
        If the run is not an instance of AsGrad's Algorithm 1, or the models do not fit in memory.

    References
    ----------
    Islamov, Safaryan, Alistarh: AsGrad, arXiv 2310.20452, Definitions 3 and 4.
    """
    check_type("variation", "trace", trace, Trace, "ag.Trace.load(path)")
    check_problem("variation", problem)
    check_start("variation", trace, problem)
    check_positive("variation", "stepsize", stepsize)
    check_flag("variation", "assigned", assigned)
    periods = Periods(trace, period, n_periods, assigned)
    return periods.variation(
        collect_iterates(trace, problem, stepsize, periods.steps), Gradients(problem)
    )


class Periods:
    """Selected periods (ranges of steps) of a run, on which `variation` computes σ²_{k,τ} and ν².

    An *entry* is an index t into the run's sequence of arrivals or assignments.
    """

    def __init__(self, trace: Trace, period: int, n_periods: int | None, assigned: bool):
        period = check_integer("variation", "period", period, minimum=1)
        self.period = min(period, max(trace.n_steps, 1))
        self.sequence = assignments(trace) if assigned else arrivals(trace)
        self.first_step = int(assigned)  # the step of the sequence's first entry
        n_entries = self.sequence.worker.size
        if n_entries == 0:
            requirement = "assign a job after its first step" if assigned else "take a step"
            raise AsgradError(
                f"variation: the run must {requirement}, but did not; use a longer run."
            )
        self.count = -(-n_entries // self.period)
        if n_periods is None:
            n_periods = max(1, _DEFAULT_STEPS // self.period)
        wanted = min(check_integer("variation", "n_periods", n_periods, minimum=1), self.count)
        self.chosen = np.unique(np.linspace(0, self.count - 1, wanted).round().astype(np.int64))
        self.starts = self.chosen * self.period
        ranges = [np.arange(a, min(a + self.period, n_entries)) for a in self.starts]
        self.sizes = np.array([entries.size for entries in ranges])
        self.entries = np.concatenate(ranges)
        self.missed_entries = self._delayed_entries(ranges)

    def _delayed_entries(self, ranges: list[np.ndarray]) -> np.ndarray:
        """Return the steps π_t, …, t − 1 that the gradient of any evaluated step t missed.

        The result is empty for assignments, which always read the current model.
        """
        if self.first_step:
            return np.zeros(0, np.int64)
        reads = self.sequence.read_step
        return np.unique(
            np.concatenate([np.arange(reads[entries].min(), entries[-1]) for entries in ranges])
        )

    @property
    def steps(self) -> np.ndarray:
        """The steps at whose models gradients are needed."""
        return np.union1d(
            self.starts + self.first_step, self.sequence.read_step[self.missed_entries]
        )

    def variation(self, iterates: Iterates, gradients: Gradients) -> Variation:
        """Compute σ²_{k,τ} and ν² from the models at `steps`."""
        starts = np.repeat(self.starts, self.sizes)
        deviations = self._gradient_deviations(
            iterates, gradients, self.entries, starts + self.first_step
        )
        offsets = np.cumsum(self.sizes) - self.sizes
        sums = np.cumsum(deviations, axis=0)
        sums -= np.repeat(sums[offsets] - deviations[offsets], self.sizes, axis=0)
        correlations = np.maximum.reduceat(np.square(sums).sum(axis=1), offsets)
        return Variation(
            period=self.period,
            periods=self.chosen,
            n_periods=self.count,
            correlations=correlations,
            delay_variance=self._delay_variance(iterates, gradients),
        )

    def _delay_variance(self, iterates: Iterates, gradients: Gradients) -> float:
        """Return the mean of ‖Σ_{j=π_t}^{t−1} h_j(x_{π_j})‖² over the evaluated t."""
        if self.missed_entries.size == 0:
            return 0.0
        deviations = self._gradient_deviations(
            iterates, gradients, self.missed_entries, self.sequence.read_step[self.missed_entries]
        )
        sums = np.concatenate([np.zeros((1, deviations.shape[1])), np.cumsum(deviations, axis=0)])
        ends = np.searchsorted(self.missed_entries, self.entries)
        begins = np.searchsorted(self.missed_entries, self.sequence.read_step[self.entries])
        return float(np.square(sums[ends] - sums[begins]).sum(axis=1).mean())

    def _gradient_deviations(
        self, iterates: Iterates, gradients: Gradients, entries: np.ndarray, steps: np.ndarray
    ) -> np.ndarray:
        """Return ∇f_i − ∇f for the worker i of each of the `entries`, one row per entry.

        Each difference is evaluated at the model of the corresponding element of `steps`.
        """
        workers, columns = self.sequence.worker[entries], np.searchsorted(iterates.steps, steps)
        deviations = np.empty((entries.size, len(iterates.models)))
        for worker in np.unique(workers):
            rows = np.flatnonzero(workers == worker)
            unique, inverse = np.unique(columns[rows], return_inverse=True)
            local = gradients.local(iterates.models[:, unique], int(worker))
            deviations[rows] = (local - iterates.gradients[:, unique]).T[inverse]
        return deviations
