"""The sentences that qualify a verdict, and that every output shows with it."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np

from asgrad._base.notes import Note, about_tuning, get_finding, rename_recipes, with_advice
from asgrad._display.file_names import hide_folders
from asgrad.experiments.comparison.findings.outcomes import Outcome
from asgrad.experiments.comparison.findings.setup_record import AVERAGING
from asgrad.experiments.comparison.measuring.horizon import Horizon
from asgrad.experiments.comparison.measuring.selection import TIME_METRICS
from asgrad.experiments.comparison.settings import EVEN
from asgrad.experiments.comparison.variants.special_cases import name_without_limit
from asgrad.experiments.comparison.verdicts.few_runs import describe_runs
from asgrad.experiments.comparison.verdicts.rounding import has_converged
from asgrad.experiments.comparison.verdicts.speedup import MIN_SEEDS

_COARSE = 4  # evaluations; a leading time within so few is too coarse


def describe_caveats(
    outcomes: Sequence[Outcome], criterion: str, name: Callable[[str], str], verbose: bool
) -> list[str]:
    """Return the caveats of a ranking of `outcomes`, best first; some may be empty."""
    caveats = [
        about_tuning(describe_untuned(outcomes, name, with_switches=verbose)),
        _describe_scored_model(outcomes, name),
        *_list_warnings(outcomes, name),
    ]
    if outcomes[0].is_short:  # it has no dense starts
        coarse = _describe_resolution(outcomes) if criterion in TIME_METRICS else ""
        caveats = [*describe_runs(outcomes, criterion, name), coarse, *caveats]
    if criterion not in TIME_METRICS:
        is_tuned_for = criterion == outcomes[0].measure.name
        return [_describe_rounding(outcomes, name) if is_tuned_for else "", *caveats]
    if outcomes[0].is_strict:
        return [_describe_unequal_seeds(outcomes, name), *caveats]
    return [_describe_resolution(outcomes), *caveats]


def _list_warnings(outcomes: Sequence[Outcome], name: Callable[[str], str]) -> list[str]:
    """Return the stored notes on the scenario of `outcomes`, with display names for the recipes."""
    scenario = outcomes[0].scenario
    notes = scenario._notes
    if scenario._averaged_over:
        notes = [_describe_averaging(scenario._averaged_over), *notes]

    def show(text: str) -> str:
        return hide_folders(rename_recipes(text, (o.method for o in outcomes), name))

    return [Note(show(note), show(get_finding(note))) for note in notes]


def _describe_averaging(horizon: Horizon) -> str:
    """Return the note on averaged runs. A work limit, or two limits, give no length in advance."""
    length = "STEPS (the number of steps of your run)"
    if not horizon.is_counted:
        length = f"{horizon.until_time:.12g},by=seconds"
    elif horizon.until_time is None and not (horizon.jobs or horizon.gradients):
        length = str(horizon.steps)
    return with_advice(
        f"Metrics are those of the averaged model ({AVERAGING.name})",
        "Its learning rate is often too large for the last model. Train with "
        f"+linear-decay:length={length} in the recipe, or replay the training run with "
        "average=True (--average)",
    )


def _describe_rounding(outcomes: Sequence[Outcome], name: Callable[[str], str]) -> str:
    """Name the methods whose final value cannot tell a fast stepsize from a slow one."""
    methods = sorted(name(o.method) for o in outcomes if has_converged(o, list(outcomes)))
    if not methods:
        return ""
    return with_advice(
        f"Converged up to rounding: {', '.join(methods)}. The final value cannot tell a fast run "
        "from a slow one, so learning rates tuned by it and their curves mean little",
        "give a target to compare speeds",
        "; ",
    )


def describe_untuned(
    outcomes: Sequence[Outcome], name: Callable[[str], str], *, with_switches: bool = True
) -> str:
    """Name the main parameters that ran at their defaults. Switches need the method's manual."""
    listed = []
    for outcome in sorted(outcomes, key=lambda outcome: outcome.method):
        texts = [x for x in outcome.untuned if with_switches or not x.endswith(("=true", "=false"))]
        if texts:
            values = " and ".join(filter(None, [", ".join(texts[:-1]), texts[-1]]))
            listed.append(f"{values} of {name(outcome.method)}")
    return f"Not tuned: {'; '.join(listed)}." if listed else ""


def describe_lifted_limit(outcome: Outcome, name: Callable[[str], str]) -> str:
    """Say which simpler method it is if tuning chose a limit that no run reaches."""
    simpler = name_without_limit(outcome.method, outcome.parameter)
    return simpler and f"{name(outcome.method)} is best without a limit, and is then {simpler}."


def _describe_scored_model(outcomes: Sequence[Outcome], name: Callable[[str], str]) -> str:
    """Name the methods whose metrics belong to a model that no worker holds."""
    methods = sorted(name(outcome.method) for outcome in outcomes if outcome.scores_mean_model)
    if not methods:
        return ""
    return (
        f"Scored on the mean of the workers' models: {', '.join(methods)}. The time to form that "
        "mean is not counted, and each worker's own model can be much worse."
    )


def _describe_unequal_seeds(outcomes: Sequence[Outcome], name: Callable[[str], str]) -> str:
    """Warn if the target lies within the spread of the final values, even for the best method.

    A redrawn partition or test set moves the optimum. One target is then easy on some seeds, and
    out of reach on others. The spread is 1.5 interquartile ranges from the best median.
    """
    if outcomes[0].scenario._is_near_guessing:  # that note asks for a harder target
        return ""
    metric = outcomes[0].measure
    reached = [o for o in outcomes if math.isfinite(o.median_time)]
    stable = [o for o in reached if np.isfinite(o.finals[metric.name]).all()]
    if metric.name == "gradient_norm" or not stable or len(stable[0].seeds) < MIN_SEEDS:
        return ""
    best = min(stable, key=lambda outcome: metric.sign * outcome.spread(metric.name)[0])
    median, low, high = best.spread(metric.name)
    quartiles = np.percentile(best.finals[metric.name], [25, 75])
    if 1.5 * np.ptp(quartiles) <= metric.sign * (best.target - median):
        return ""
    return with_advice(
        f"The target is much easier on some seeds than on others: the final {metric.words} of "
        f"{name(best.method)} varies between the seeds from {metric.text(low)} to "
        f"{metric.text(high)}",
        "An easier target, or the final value, gives a steadier ranking",
    )


def _describe_resolution(outcomes: Sequence[Outcome]) -> str:
    """Warn if the leading method reaches the target within a few evaluations."""
    first = outcomes[0]
    if not first.evaluations_to_target <= _COARSE:
        return ""
    if len(outcomes) == 1 or np.median(first.earliest or [0]) == np.median(first.times):
        return ""  # the model was evaluated after every step
    spacing = 'spacing="quadratic" (--spacing quadratic), ' if first.spacing == EVEN else ""
    return with_advice(
        "The target is reached within the first four evaluations, so the times are coarse",
        f"use {spacing}a shorter run or more evaluations",
        "; ",
    )
