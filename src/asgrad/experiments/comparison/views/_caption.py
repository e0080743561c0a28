"""The caption of an exported table, which states everything that decides its numbers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from asgrad import times as time_models
from asgrad._display.formatting import abbreviate
from asgrad._display.labels import capitalize
from asgrad._utils.specs import get_fields, split
from asgrad.engine.replay.metrics import METRICS
from asgrad.errors import AsgradError
from asgrad.experiments.comparison.records import ComparisonLike, scenario_label
from asgrad.experiments.comparison.selection import SUSTAINED
from asgrad.experiments.comparison.views.header import (
    describe_budget,
    describe_clients,
    split_settings,
)
from asgrad.experiments.comparison.views.labels import SUSTAINED_NOTE
from asgrad.experiments.comparison.views.method_selection import SPREADS, MethodSelection
from asgrad.times import Fixed, ScaledTimes, Stragglers, parse_times

_MAX_LISTED_SCALES = 8
# Only these labels are parsed. Others may name files that are gone, or a user's class.
_SCALED_NAMES = {
    model.name
    for model in vars(time_models).values()
    if isinstance(model, type) and issubclass(model, ScaledTimes | Stragglers)
}


def make_caption(selection: MethodSelection, metrics: Sequence[str]) -> str:
    """Return the caption of a table of `metrics`: the seeds, data, model, workers and budget."""
    runs = [comparison for _, comparison in selection.comparisons]
    subject = " and ".join(replace(selection, metric=metric).quantity for metric in metrics)
    seeds = selection.seeds
    if any(outcome.n_seeds > 1 for outcome in selection.outcomes):
        seeds = f"{SPREADS[selection.spread]} over {seeds}"
    shared, own = split_settings(runs)
    parts = [shared, *own, describe_clients(runs)]
    setting = re.sub(
        "split dirichlet|dirichlet split", "Dirichlet split", "; ".join(filter(None, parts))
    )
    budgets = dict.fromkeys(describe_budget(run.horizon, "seconds") for run in runs)
    sentences = [
        f"{capitalize(subject)} of each method, {_describe_tuning(runs)}; {seeds}.",
        f"{capitalize(setting)}.",
        *_describe_worker_times(runs),
        f"Simulated budget per run: {', '.join(budgets)}.",
    ]
    if SUSTAINED in metrics:
        sentences.append(SUSTAINED_NOTE)
    if any(metric in METRICS for metric in metrics):
        windows = " or ".join(dict.fromkeys(f"{run.rule.window:.0%}" for run in runs))
        sentences.append(f"A run's final value is the median of its last {windows} of evaluations.")
    return " ".join(sentences)


def _describe_tuning(runs: Sequence[ComparisonLike]) -> str:
    if runs[0].tuning is None:
        return "at its best stepsize"
    is_tuned = any(run.tuning and run.tuning.trials for run in runs)
    return "tuned on other seeds" if is_tuned else "without tuning"


def _describe_worker_times(runs: Sequence[ComparisonLike]) -> list[str]:
    """Return one sentence, or one per scenario; none if a sweep varies the worker times."""
    labels, *others = (run.origin.get("identity", {}).get("times") for run in runs)
    if not labels or any(other != labels for other in others):
        return []
    if isinstance(labels, str):
        labels = {"": labels}
    texts = {scenario_label(name): _spell_out_times(label) for name, label in labels.items()}
    if len(set(texts.values())) == 1:
        return [f"Time per gradient: {next(iter(texts.values()))}."]
    return [f"Time per gradient ({scenario}): {text}." for scenario, text in texts.items()]


def _spell_out_times(label: str) -> str:
    """Return the worker times of `label` with their scale and shape, even if these are defaults."""
    text, *conditions = split(label, r"\+(?![\d.])")
    if text.partition(":")[0] in _SCALED_NAMES:
        with suppress(AsgradError):
            times = parse_times("export", text)
            if isinstance(times, Stragglers):
                slow = f"{times.slowdown:g}× that for {100 * times.share:g}% of the workers"
                text = f"{_describe_distribution(times.times)}, and {slow} (rounded up)"
            elif isinstance(times, ScaledTimes):
                text = _describe_distribution(times)
    return abbreviate("; ".join([text, *conditions]))


def _describe_distribution(times: ScaledTimes) -> str:
    """Return, for example, "log-normal (sigma=1) with a scale of i seconds for worker i"."""
    scale = times.scale
    if isinstance(scale, str):
        seconds = f"{'i' if scale == 'linear' else '√i'} seconds for worker i"
    elif not isinstance(scale, Sequence):
        seconds = f"{scale:g} s"
    elif len(scale) <= _MAX_LISTED_SCALES:
        seconds = f"{', '.join(f'{value:g}' for value in scale)} s by worker"
    else:
        seconds = f"{min(scale):.3g} to {max(scale):.3g} s by worker"
    if isinstance(times, Fixed):
        return seconds
    names = [field.name for field in get_fields(times) if field.name != "scale"]
    shape = "".join(f" ({name}={getattr(times, name)})" for name in names)
    return f"{times.name}{shape} with a scale of {seconds}"
