"""Base class and helpers of experiments that train on real shared-memory threads."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments.papers.harness.multi_run import MeasuredRuns, MultiRunExperiment, RunMetrics
from asgrad.methods.memory import SharedMemory
from asgrad.problems import Problem
from asgrad.training import TrainingResult, train
from asgrad.training.stopping import StopReason


@dataclass(frozen=True)
class ThreadCase:
    """Configuration of one run: thread count, shared-memory scheme, recipe, stepsize and seed."""

    threads: int
    scheme: str
    recipe: str
    stepsize: float
    seed: int


ThreadRuns = MeasuredRuns[ThreadCase]


class ThreadExperiment(MultiRunExperiment[ThreadCase]):
    """Experiment that trains on real shared-memory threads, in wall-clock time."""

    case_type: ClassVar[type] = ThreadCase


def run_case(
    problem: Problem, case: ThreadCase, **options: Any
) -> tuple[TrainingResult, dict[str, Any]]:
    """Train with one configuration and return the result and its statistics.

    No model is evaluated during training, because that would take a processor from the threads. The
    statistic "processors" is the CPU time divided by the wall-clock time.

    Parameters
    ----------
    problem : Problem
        The problem to train.
    case : ThreadCase
        The configuration.
    **options
        Additional arguments of `ag.train`.
    """
    workers = SharedMemory(scheme=case.scheme)
    cpu_time, start = time.process_time(), time.perf_counter()
    run = train(
        problem,
        case.recipe,
        case.stepsize,
        workers=workers,
        evaluate_every=None,
        **{"seed": case.seed, **options},
    )
    cpu_time, elapsed = time.process_time() - cpu_time, time.perf_counter() - start
    if run.status == StopReason.INTERRUPTED:
        raise KeyboardInterrupt
    jobs, summary = run.trace.jobs, run.trace.summary
    distances = jobs.view_distance[np.isfinite(jobs.view_distance)]
    return run, {
        "time": summary.end_time,
        "steps": summary.n_steps,
        "gradients": summary.n_computed,
        "dropped": summary.n_dropped,
        "retries": int(jobs.retries.sum()),
        "delay": float(run.trace.delays.mean()) if summary.n_applied else np.nan,
        "longest_delay": int(summary.tau_max),
        "apart": float(distances.max(initial=0.0)),
        "processors": cpu_time / elapsed,
    }


def set_log_scale(axes: Any, *names: str) -> None:
    """Use a log scale for each axis in `names` ("x", "y") that has positive, finite data."""
    for name in names:
        highest = getattr(axes.dataLim, f"interval{name}")[1]
        if 0 < highest < np.inf:
            axes.set(**{f"{name}scale": "log"})


def speed(run: RunMetrics) -> float:
    """Return the throughput in steps per second."""
    return float(run["steps"].sum() / run["time"].sum())
