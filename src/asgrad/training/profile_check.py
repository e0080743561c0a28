"""Checking a profile against real runs, which also measure the server.

The order of the jobs is kept if the logarithms of a worker's successive times correlate above 0.5.
Otherwise, if each job had one gradient, the local steps of a job draw their times independently.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._runs.config import TrainConfig
from asgrad.engine.simulation.simulate import simulate
from asgrad.errors import AsgradError
from asgrad.kernels import is_builtin
from asgrad.methods import LocalSGD, Pure, Sync
from asgrad.methods.parts.work import Accumulation
from asgrad.methods.recipes import Recipe, parse_recipe
from asgrad.problems import Problem
from asgrad.times import AnyTimes, Conditions, FromRun, PerGradient, ServerTime
from asgrad.times.measured import SERVER_INTERRUPTS, SERVER_STEP
from asgrad.trace import Trace
from asgrad.training.from_config import expand_clients, time_recipe

_MIN_STEPS = 4
_MIN_CORRELATION = 0.5
_SIMULATED_RUNS = 20  # the simulation takes as many steps as this number of real runs
_STEP, _INTERRUPTS, _ORDERED = SERVER_STEP, SERVER_INTERRUPTS, "ordered_times"
_INDEPENDENT = "independent_gradients"
"""The constants in the header of a checked profile, which give the suggested times."""


def check_profile(
    config: TrainConfig, problem: Problem, folder: Path, seconds: float, **callbacks: Any
) -> dict[str, dict[str, float]]:
    """Run `pure` and `sync` for `seconds` each, and add the findings to the profile in `folder`.

    Returns each method's simulated and measured steps per second. The server's step is measured
    with `pure`, so `sync` is the independent test.
    """
    given = parse_recipe("profile", expand_clients(config, problem).method)
    config = config.model_copy(update={"seed": config.seed + 1})
    work: Any = given.work
    if isinstance(given.method, LocalSGD):  # keep the job size of the profile
        work = work or Accumulation()
        if is_builtin(type(work)) and hasattr(work, "n"):
            work = replace(work, n=given.method.n)
    runs = {}
    for method in (Pure(), Sync()):
        recipe = Recipe(method, optimizer=given.optimizer, work=work, encoder=given.encoder)
        run = time_recipe(config, problem, recipe, seconds, **callbacks)
        if run.status == "interrupted":
            raise KeyboardInterrupt
        if run.failures:
            raise AsgradError(f"a job of {method.name} failed: {run.failures[0]}")
        if run.trace.n_steps < _MIN_STEPS:
            raise AsgradError(
                f"{method.name} must take {_MIN_STEPS} steps in {seconds:.3g} s, got "
                f"{run.trace.n_steps}; allow more time with --seconds"
            )
        runs[method.name] = recipe, run.trace
    durations = FromRun(str(folder), skip=1).measured()
    mostly_sleeps = bool(config.sleep) or max(config.slowdown or [1]) >= 2
    findings = {
        _STEP: float(f"{measure_step(runs[Pure.name][1]):.2g}"),
        # Threads end the sleep that imitates a slow job when the job is canceled.
        _INTERRUPTS: float(config.on == "threads" and mostly_sleeps),
        _ORDERED: float(correlate_neighbors(durations) > _MIN_CORRELATION),
    }
    profile = Trace.load(folder)
    findings[_INDEPENDENT] = float(not findings[_ORDERED] and (profile.jobs.work == 1).all())
    speeds = {}
    for name, (recipe, trace) in runs.items():
        summary = simulate(
            recipe, _make_times(folder, findings), n_workers=problem.n_workers, problem=problem,
            steps=_SIMULATED_RUNS * trace.n_steps, record=False,
        )  # fmt: skip
        simulated = summary.n_steps / summary.end_time
        speeds[name] = {"simulated": simulated, "measured": _measure_speed(trace)}
    header = replace(profile.header, constants={**profile.header.constants, **findings})
    Trace.of(profile.tables, header).save(folder, overwrite=True)
    return speeds


def suggest_times(folder: Path) -> AnyTimes:
    """Return the worker times for the trace in `folder`, with the findings of its check, if any."""
    return _make_times(folder, dict(Trace.load(folder).header.constants))


def _make_times(folder: Path, findings: dict[str, float]) -> AnyTimes:
    if _STEP not in findings:
        return FromRun(str(folder))
    run = FromRun(str(folder), skip=1, ordered=bool(findings.get(_ORDERED)))
    server = ServerTime(findings[_STEP], bool(findings.get(_INTERRUPTS)))
    return Conditions(run, (PerGradient(), server) if findings.get(_INDEPENDENT) else (server,))


def _measure_speed(trace: Trace) -> float:
    """Return the steps per second, without the warm-up before the first step."""
    return float(1 / np.diff(trace.step_times).mean())


def measure_step(trace: Trace) -> float:
    """Return the server's seconds per step in a run of `pure`: a worker's pause between jobs."""
    jobs = trace.jobs
    rows = np.argsort(jobs.worker, kind="stable")
    pauses = jobs.start_time[rows[1:]] - jobs.arrival_time[rows[:-1]]
    pause = np.nanmedian(pauses[np.diff(jobs.worker[rows]) == 0])
    # At a busy server, a pause can span several steps.
    return max(0.0, float(np.fmin(pause, 1 / _measure_speed(trace))))


def correlate_neighbors(durations: list[np.ndarray]) -> float:
    """Return the correlation between the logarithms of a worker's successive job times."""
    if not all(seconds.min() > 0 for seconds in durations):  # the clock is too coarse
        return 0.0
    logs = [np.log(seconds) - np.log(seconds).mean() for seconds in durations]
    return float(sum(x[1:] @ x[:-1] for x in logs) / (sum(x @ x for x in logs) or 1.0))
