"""A tuning rule for few seeds, which keeps its distance from unstable stepsizes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from asgrad.experiments.papers.harness.stepsize_search import MAX_EXTENSIONS, best_stepsize
from asgrad.experiments.papers.verdict import LOSS_FACTOR, MIN_FACTOR


def cautious_stepsize(losses: Mapping[float, float]) -> float:
    """Return the best stepsize in `losses`; next to an unstable one, the smallest that nearly ties.

    Runs vary most just below the stepsizes that fail, so such a stepsize often wins a near tie by
    luck, and does worse on other seeds. Elsewhere, a smaller stepsize would only cost loss.
    """
    best = best_stepsize(losses)
    larger = min((stepsize for stepsize in losses if stepsize > best), default=best)
    return best if losses[larger] < MIN_FACTOR * losses[best] else _find_near_ties(losses)[0]


def next_stepsize(
    grid: Sequence[float], losses: Mapping[float, Sequence[float]], n_seeds: int
) -> float | None:
    """Return the stepsize of the next tuning run, or None if the search is complete.

    The initial `grid` grows until the chosen and the best stepsize lie inside it. `losses` holds
    the results so far, and the worst one of a stepsize counts. Only near ties get all `n_seeds`,
    because another seed cannot lower the worst loss.
    """
    if untried := [stepsize for stepsize in grid if stepsize not in losses]:
        return untried[0]
    worst = {stepsize: max(values) for stepsize, values in losses.items()}
    if len(worst) < len(grid) + MAX_EXTENSIONS:
        if cautious_stepsize(worst) == min(worst):
            return min(worst) / 2
        if best_stepsize(worst) == max(worst):
            return max(worst) * 2
    return next((tie for tie in _find_near_ties(worst) if len(losses[tie]) < n_seeds), None)


def _find_near_ties(losses: Mapping[float, float]) -> list[float]:
    """Return the stepsizes whose loss is not clearly above the lowest, in ascending order."""
    limit = LOSS_FACTOR * min(losses.values())
    return sorted(stepsize for stepsize, loss in losses.items() if loss <= limit)
