"""The caption of an exported table, which states everything that decides its numbers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from asgrad._display.labels import capitalize
from asgrad._display.styles import is_user_defined
from asgrad.experiments.comparison.findings.earlier_setup import get_record
from asgrad.experiments.comparison.findings.records import ComparisonLike
from asgrad.experiments.comparison.measuring.selection import SUSTAINED, TIME_METRICS
from asgrad.experiments.comparison.variants.momentum import (
    MOMENTA,
    OVERLAPPED_MOMENTUM,
    SERVER_ONLY_NOTE,
)
from asgrad.experiments.comparison.views.header import (
    describe_budget,
    describe_clients,
    split_settings,
)
from asgrad.experiments.comparison.views.labels import SUSTAINED_NOTE
from asgrad.experiments.comparison.views.method_selection import SPREADS, STD, MethodSelection
from asgrad.experiments.comparison.views.remarks import (
    describe_forms,
    describe_given_stepsizes,
    lacks_momentum,
    tunes_momentum,
)
from asgrad.experiments.comparison.views.worker_times import spell_out_times


def make_caption(selection: MethodSelection, metrics: Sequence[str]) -> str:
    """Return the caption of a table of `metrics`: the seeds, data, model, workers and budget."""
    runs = [comparison for _, comparison in selection.comparisons]
    subject = " and ".join(replace(selection, metric=metric).quantity for metric in metrics)
    seeds = selection.seeds
    if selection.spread == STD and all(o.is_short and o.n_seeds == 2 for o in selection.outcomes):
        seeds = f"mean over {seeds}"
    elif any(outcome.n_seeds > 1 for outcome in selection.outcomes):
        seeds = f"{SPREADS[selection.spread]} over {seeds}"
    records = [get_record(run) for run in runs]
    shared, own = split_settings(records)
    parts = [shared, *own, describe_clients(records)]
    setting = re.sub(
        "split dirichlet|dirichlet split", "Dirichlet split", "; ".join(filter(None, parts))
    )
    budgets = dict.fromkeys(describe_budget(run.horizon, "seconds") for run in runs)
    tuning = _describe_tuning(runs)
    if given := describe_given_stepsizes(records, selection.name):
        tuning += f", except for the given {given}"
    sentences = [
        f"{capitalize(subject)} of each method, {tuning}; {seeds}.",
        f"{capitalize(setting)}.",
        *spell_out_times(records),
        f"Simulated budget per run: {', '.join(budgets)}.",
        *_describe_momentum(selection, runs),
    ]
    if any(outcome.scores_mean_model for outcome in selection.outcomes):
        sentences.append("Decentralized methods are scored on the mean of the workers' models.")
    if SUSTAINED in metrics:
        sentences.append(SUSTAINED_NOTE)
    if any(metric not in TIME_METRICS for metric in metrics):
        windows = " or ".join(dict.fromkeys(f"{run.rule.window:.0%}" for run in runs))
        sentences.append(f"A run's final value is the median of its last {windows} of evaluations.")
    return " ".join(sentences)


def _describe_momentum(selection: MethodSelection, runs: Sequence[ComparisonLike]) -> list[str]:
    if any(map(tunes_momentum, runs)):
        where = "" if all(map(tunes_momentum, runs)) else "With tune_momentum, "
        values = ", ".join(map(str, MOMENTA))
        tuned = f"{where}Nesterov momentum ({values}) is tuned for methods with plain SGD steps."
        if any(_never_waits(run) for run in runs):
            tuned += f" Workers that never wait also try {OVERLAPPED_MOMENTUM}."
        are_limited = all(describe_forms(run) for run in runs if tunes_momentum(run))
        return [tuned, *[SERVER_ONLY_NOTE] * are_limited]
    # A user's class may have momentum under any name.
    known = [name for method, name in selection.labels.items() if not is_user_defined(method)]
    if not (known and all(map(lacks_momentum, runs))):
        return []
    whose = "" if len(known) == len(selection.labels) else f" of {', '.join(known)}"
    parts = (part for run in runs for row in get_record(run).subjects for part in row.components)
    has_inner = any(part.values.get("optimizer", "sgd") != "sgd" for part in parts)
    subject = "The server's optimizer" if has_inner else "The optimizer"
    return [f"{subject}{whose} is SGD without momentum."]


def _never_waits(run: ComparisonLike) -> bool:
    """Return True if `run` has a learner whose workers train until their answer arrives."""
    parts = (part for row in get_record(run).subjects for part in row.components)
    return any(part.role == "work" and part.values.get("overlap", 0) is None for part in parts)


def _describe_tuning(runs: Sequence[ComparisonLike]) -> str:
    if runs[0].tuning is None:
        return "at its best stepsize"
    is_tuned = any(run.tuning and run.tuning.trials for run in runs)
    limits = dict.fromkeys(run.origin.get("asked", {}).get("tuning_runs") for run in runs)
    if is_tuned and all(limits):
        return f"tuned in at most {' or '.join(map(str, limits))} runs on another seed"
    return "tuned on other seeds" if is_tuned else "without tuning"
