"""The default time limit of simulated runs, which follows the job times."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from asgrad._runs.config_paths import MEASURED_TIMES
from asgrad.engine.simulation import simulate
from asgrad.experiments.comparison.planning.job_times import estimate_job_seconds
from asgrad.experiments.sweeps.worker_times import resize_times
from asgrad.methods.recipes.clients import Clients, apply_clients, parse_clients, with_method_work
from asgrad.methods.recipes.parser import parse_recipes
from asgrad.problems import Problem
from asgrad.times import Times, parse_times
from asgrad.times.measured import Measured
from asgrad.times.owner_matching import pair_with_owners

_N_JOBS, _MIN_SECONDS = 60, 600.0
_STANDARD_ERRORS = 3  # by which sampled jobs must exceed the shortest limit, to lengthen it


def choose_budget(
    command: str,
    problem: Problem | Mapping[str, Problem],
    times: str,
    methods: Iterable[str],
    clients: Clients | str | None = None,
    seed: int | None = None,
) -> float:
    """Return the seconds of 60 jobs of the slowest worker, rounded to two digits.

    The limit is at least 600 s. Measured times, whose jobs often take milliseconds, instead get at
    least 60 gradients of the slowest worker. With the `seed` of a single run, a user's time model
    is asked only for the first jobs of that run.
    """
    first = next(iter(problem.values())) if isinstance(problem, Mapping) else problem
    given, least = parse_times(command, times), _MIN_SECONDS
    if isinstance(measured := given.components[0], Measured) and measured.name in MEASURED_TIMES:
        least = _N_JOBS * float(measured.slowest())
    model = resize_times(given, first.n_workers) if command == "sweep" else given
    model = pair_with_owners(command, model, first.owner_names)
    recipes = [
        with_method_work(
            apply_clients(recipe, parse_clients(command, clients), first.n_workers, first)
        )
        for spec in methods
        for recipe in parse_recipes(command, spec)
    ]
    pilot, n = None, first.n_workers
    if seed is not None and any(isinstance(part, Times) for part in model.components):
        limits: dict[str, Any] = {"until_time": least, "jobs": _N_JOBS * n, "seed": seed}
        with warnings.catch_warnings(action="ignore"):  # the run repeats them
            pilot = simulate(recipes[0], model, n_workers=n, problem=first, **limits)
    estimate = partial(estimate_job_seconds, model, first, recipes, pilot=pilot)
    if _N_JOBS * estimate(_STANDARD_ERRORS) <= least:
        return least
    return max(least, float(f"{_N_JOBS * estimate():.2g}"))
