"""Training and evaluating one run of a tuned experiment, in virtual time or on real threads."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

import numpy as np

from asgrad.engine.replay.replay import replayed_models
from asgrad.engine.simulation import simulate
from asgrad.experiments.papers.harness.real_threads import ThreadCase, run_case
from asgrad.experiments.papers.harness.stepsize_search import TunedCase
from asgrad.experiments.papers.harness.virtual_threads import (
    TimedModel,
    expected_steps,
    simulate_threads,
)
from asgrad.methods.memory import SharedMemory
from asgrad.methods.recipes import Recipe
from asgrad.problems import Perceptron, Problem


def simulate_and_evaluate(
    problem: Problem,
    case: TunedCase,
    recipe: str | Recipe,
    times: str,
    marks: np.ndarray,
    *,
    steps: int | None = None,
    until_time: float | None = None,
) -> Iterator[dict[str, float]]:
    """Train with a parameter server in virtual time, and yield the metrics of each evaluation.

    Parameters
    ----------
    problem : Problem
        The problem to train.
    case : TunedCase
        The stepsize and the seed.
    recipe, times, steps, until_time
        As in `ag.simulate`. Exactly one of the two limits is given.
    marks : numpy.ndarray
        Ascending fractions of that limit at which the latest model is evaluated.
    """
    trace = simulate(
        recipe, times, n_workers=problem.n_workers, steps=steps, until_time=until_time,
        seed=case.seed,
    )  # fmt: skip
    if until_time:
        seconds = marks * until_time
        evaluated = np.searchsorted(trace.step_times, seconds, side="right")
    else:
        evaluated = np.round(marks * trace.n_steps).astype(int)
        seconds = np.append(0.0, trace.step_times)[evaluated]
    distinct = np.unique(evaluated).tolist()
    models = replayed_models(trace, problem, case.stepsize, distinct)
    for step, model in zip(distinct, models, strict=True):
        timed = (TimedModel(float(time), step, model) for time in seconds[evaluated == step])
        yield from _evaluate(problem, case, timed)


def run_scheme(
    problem: Perceptron,
    case: TunedCase,
    spec: str,
    marks: np.ndarray,
    until_time: float,
    latency: float = 0.0,
) -> Iterator[dict[str, float]]:
    """Train with a shared-memory scheme, and yield the metrics of each evaluation.

    Parameters
    ----------
    problem : Perceptron
        The problem, with one worker per thread.
    case : TunedCase
        The stepsize and the seed. In the stage "threads", real threads take as many steps as are
        expected in virtual time, and only their last model is evaluated.
    spec : str
        The scheme, such as "passm".
    marks : numpy.ndarray
        Ascending fractions of `until_time` at which the model is evaluated.
    until_time, latency : float
        Virtual seconds of the whole run, and of one averaging of model copies.
    """
    scheme = SharedMemory(scheme=spec).scheme
    if case.stage == "threads":
        steps = expected_steps(scheme, problem, until_time)
        return train_on_threads(problem, case, spec, "pure", steps)
    times = marks * until_time
    models = simulate_threads(scheme, problem, case.stepsize, times, case.seed, latency)
    return _evaluate(problem, case, models)


def train_on_threads(
    problem: Problem, case: TunedCase, scheme: str, recipe: str, steps: int
) -> Iterator[dict[str, float]]:
    """Train on real threads, and yield the metrics of the last model.

    Parameters
    ----------
    problem : Problem
        The problem, with one worker per thread.
    case : TunedCase
        The stepsize and the seed.
    scheme, recipe : str
        The shared-memory scheme and the recipe.
    steps : int
        Number of steps.
    """
    threads = ThreadCase(problem.n_workers, scheme, recipe, case.stepsize, case.seed)
    run, stats = run_case(problem, threads, steps=steps)
    return _evaluate(problem, case, [TimedModel(stats["time"], stats["steps"], run.model)])


def _evaluate(
    problem: Problem, case: TunedCase, models: Iterable[TimedModel]
) -> Iterator[dict[str, float]]:
    """Yield the time, step, loss and accuracy of each model; the stepsize search skips accuracy."""
    for time, step, model in models:
        accuracy = math.nan if case.stage == "tuning" else problem.accuracy(model)
        yield {"time": time, "step": step, "loss": problem.loss(model), "accuracy": accuracy}
