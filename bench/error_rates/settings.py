"""Random settings for `compare`: a small linear model, job times, three methods and a target.

Eight consecutive numbers cover all combinations of IID or non-IID data, steady or random job times,
and tuned momentum or none. Of each forty, the last sixteen have a batch size of 32.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy.ndimage import median_filter

import asgrad as ag

N_ROWS = 256
STEADY_TIMES = ["linear", "stragglers:share=0.25,slowdown=3", "stragglers:share=0.5,slowdown=5"]
RANDOM_TIMES = {"exponential:1": 1, "exponential:scale=sqrt": 1, "gamma:scale=sqrt,k=4": 4}
"""The shape of each gamma distribution."""


@dataclass(frozen=True)
class Setting:
    """The inputs of one comparison."""

    features: np.ndarray
    labels: np.ndarray
    problem: Any
    times: str
    methods: list[str]
    options: dict[str, Any]
    """The keyword arguments of `compare`."""

    def __str__(self) -> str:
        problem = self.problem
        return (
            f"{problem.name}, {problem.n_workers} workers, {problem.split_name}, "
            f"batch {problem.batch}, {self.times}, {self.methods}, {self.options}"
        )


def draw_setting(number: int, **changes: Any) -> Setting:
    """Return the setting with this `number`. The `changes` replace arguments of its problem."""
    rng = np.random.default_rng(number)

    def pick[T](*values: T) -> T:
        return values[rng.integers(len(values))]

    is_iid, is_steady, tunes_momentum = (bool(number >> bit & 1) for bit in range(3))
    is_quiet = number % 40 >= 24
    model, n_workers = pick("LeastSquares", "Logistic", "Softmax"), pick(4, 8, 16, 32)
    n_features = 6 if model == "Softmax" else pick(6, 12)
    white = rng.normal(size=(N_ROWS, n_features))
    features = white * np.geomspace(1, pick(0.05, 0.1, 0.25), n_features)
    scores = white @ rng.normal(size=(n_features, 3)) / np.sqrt(n_features)
    labels = {
        "LeastSquares": scores[:, 0] + 0.3 * rng.normal(size=N_ROWS),
        "Logistic": np.sign(3 * scores[:, 0] + rng.logistic(size=N_ROWS)),
        "Softmax": (3 * scores + rng.gumbel(size=(N_ROWS, 3))).argmax(axis=1),
    }[model]
    arguments = {
        "n_workers": n_workers,
        "split": pick("shared", "shuffled") if is_iid else "label",
        "batch": pick(2, 4, 8),
        "regularization": pick(0.0, 0.001),
    }
    if is_quiet:
        arguments["batch"] = 32
    problem = getattr(ag.problems, model)(features, labels, **arguments | changes)
    times = pick(*(STEADY_TIMES if is_steady else RANDOM_TIMES))
    metric = pick("loss", "loss", "gradient_norm")
    third = pick("m-sync", "rennala", "buffered", "ringmaster" if is_iid else "pure")
    methods = ["sync", "pure" if is_iid else "ace", third]
    goal = _choose_goal(problem, times, metric, pick(20, 40, 80), pick(2, 4, 8), is_quiet)
    options = {"metric": metric, **goal, "tune_momentum": tunes_momentum}
    return Setting(features, labels, problem, times, methods, options)


def _choose_goal(
    problem: Any, times: str, metric: str, steps: int, multiple: int, is_quiet: bool
) -> dict[str, float]:
    """Return a target that `sync` sustains after `steps` on most seeds, and a longer budget.

    The budget is `multiple` times as long. Both are reduced if a run would have too many jobs.
    """
    n_workers = problem.n_workers
    step_time = ag.simulate("sync", times, n_workers=n_workers, steps=50).step_times[-1] / 50
    jobs = ag.simulate("pure", times, n_workers=n_workers, until_time=10 * step_time).n_steps / 10
    while jobs * steps * multiple > (2000 if is_quiet else 5000) and steps * multiple > 40:
        steps, multiple = (steps, multiple // 2) if multiple > 2 else (steps // 2, multiple)
    rates, levels = 2.0 ** np.arange(-4, 6) / problem.smoothness, []
    for seed in range(900, 908):
        trace = ag.simulate("sync", times, n_workers=n_workers, steps=steps * multiple, seed=seed)
        result = ag.replay(trace, problem.redraw(seed), rates, evaluations=40, threads=1)
        curves = getattr(result, metric)
        smoothed = median_filter(np.nan_to_num(curves, nan=1e30), (5, 1), mode="mirror")
        levels.append(smoothed[40 // multiple :].max(axis=0))
    target = np.quantile(levels, 0.75, axis=0).min()
    if is_quiet:  # stay clear of rounding errors
        target = max(target, 0.995 * np.nanmin(curves) + 0.005 * curves[0, 0])
    return {"target": float(f"{target:.4g}"), "until_time": round(step_time * steps * multiple)}
