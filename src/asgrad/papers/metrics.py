"""What verdicts are computed from: how far methods got, each at its best stepsize."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from asgrad._runs.selection import moves
from asgrad.engine.replay import Result, Status
from asgrad.experiments import Comparison
from asgrad.papers.verdict import Verdict

CLEARLY = 1.25
"""What differs by a smaller factor may as well be chance."""

AXES = {"steps": "by step", "times": "by time"}
_MOST = 1e6
_WINDOW = 0.2  # the last share of a run, over which a median is taken: no instant decides


def best(
    runs: list[Result], judge: Callable[[Result], np.ndarray], over_seeds: Any = np.mean
) -> float:
    """Return the least that `judge` says of a stepsize, in the mean over the seeds or as said.

    Of stepsizes at which no seed diverged; infinity if there is none.
    """
    diverged = np.any([[s == Status.DIVERGED for s in run.status] for run in runs], axis=0)
    scores = over_seeds([judge(run) for run in runs], axis=0)
    return float(np.min(np.where(diverged | np.isnan(scores), np.inf, scores)))


def mean_square(run: Result, *, steps: int | None = None) -> np.ndarray:
    """Return, for every stepsize, the mean of ‖∇f(x_t)‖² over t < steps, which theorems bound."""
    seen = run.steps < (run.steps[-1] if steps is None else steps)
    return np.square(run.gradient_norm[seen]).mean(axis=0)


def reached(
    found: Comparison, panel: str, method: str, axis: str, *, beside: str = "", share: float = 1.0
) -> float:
    """Return what the compared measure comes to in the end, at the stepsize that is best then.

    It is the median over the last fifth of an axis, "steps" or "times", and then over the seeds, as
    where `compare` chooses and in the figure. The axis ends with the method, or with the method
    `beside` it if that is first, or after a share of that.
    """
    runs = found.runs(panel, method)
    ends = [getattr(run, axis)[-1] for run in (*runs, *found.runs(panel, beside))]
    judge = partial(last_fifth, axis=axis, end=share * min(ends), measure=found.rule.measure)
    return best(runs, judge, np.median)


def last_fifth(
    run: Result, *, axis: str = "steps", end: float = math.inf, measure: str = "gradient_norm"
) -> np.ndarray:
    """Return, for every stepsize, the median over the last fifth of an axis that ends at `end`."""
    at = getattr(run, axis)
    end = min(end, at[-1])
    n_seen = int(np.searchsorted(at, end, side="right"))
    first = int(np.searchsorted(at, (1 - _WINDOW) * end, side="right"))
    return np.median(getattr(run, measure)[min(first, n_seen - 1) : n_seen], axis=0)


def moved(found: Comparison, methods: Sequence[str]) -> bool:
    """Say whether any of some methods got anywhere on a panel; else nothing can be judged."""
    name = found.rule.measure
    return any(
        moves(float(getattr(run, name)[0, 0]), reached(found, panel.name, method, "steps"))
        for panel in found.panels
        for method in methods
        for run in found.runs(panel.name, method)[:1]
    )


def gain(found: Comparison, panel: str, high: str, low: str, axis: str) -> float:
    """Return how many times lower `low` ends than `high`, where the first of the two does."""
    return reached(found, panel, high, axis, beside=low) / reached(
        found, panel, low, axis, beside=high
    )


def ends_lower(
    found: Comparison,
    claim: str,
    high: str,
    low: str,
    least: float,
    most: float = math.inf,
    *,
    axes: Sequence[str] = tuple(AXES),
) -> Verdict:
    """Judge whether `low` ends lower than `high` everywhere, by a factor of `least` to `most`.

    Where neither gets anywhere, for instance since the runs are too short, nothing can be said.
    """
    gains = {
        axis: {panel.name: gain(found, panel.name, high, low, axis) for panel in found.panels}
        for axis in axes
    }
    holds = {
        axis: all(least <= factor <= most for factor in of.values())
        for axis, of in gains.items()
        if are_known(of.values())
    }
    if not moved(found, [high, low]):
        holds = {}
    upto = f" and at most {most:.3g}" if math.isfinite(most) else ""
    return Verdict(
        claim,
        "; ".join(f"{AXES[axis]} {each(of)}" for axis, of in gains.items()),
        f"{found.rule.judged.symbol} of {high} over that of {low}, medians over the last fifth "
        f"before the first of the two ends, at the best stepsizes: at least {least:.3g}{upto} "
        "everywhere",
        holds.get("steps"),
        holds.get("times"),
    )


def are_known(gains: Iterable[float]) -> bool:
    """Say whether all gains are numbers: there is none where both methods diverged throughout."""
    return not any(math.isnan(gain) for gain in gains)


def each(numbers: Mapping[str, float]) -> str:
    """Return numbers with what they are of; a comma stands only between them."""
    return ", ".join(f"{name.replace(',', '')} {_text(n)}".strip() for name, n in numbers.items())


def _text(number: float) -> str:
    """Return a number to three digits, or whole; in words, if it is none.

    Of what is beyond a million rounding errors decide.
    """
    if not math.isfinite(number):
        return "none" if math.isnan(number) else "never"
    if number >= _MOST:
        return f"over {_MOST:.0f}"
    return f"{number:.0f}" if number >= 1e3 else f"{number:.3g}"
