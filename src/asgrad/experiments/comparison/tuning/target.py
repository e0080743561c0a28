"""The default target of a scenario.

`verdicts/target_note.py` says when the output asks for an explicit one.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from asgrad.experiments.comparison.findings.records import Scenario
from asgrad.experiments.comparison.measuring.selection import (
    BASELINE,
    ROUNDING_FLOOR,
    SelectionRule,
)
from asgrad.experiments.comparison.tuning.halving import MethodSearch
from asgrad.experiments.comparison.tuning.scores import RunScore
from asgrad.experiments.comparison.tuning.searches import make_search
from asgrad.experiments.comparison.tuning.session import Findings, Session
from asgrad.experiments.comparison.verdicts.target_note import describe_spread
from asgrad.experiments.statistics import sustained_curve

_TargetSearch = Generator[Sequence[Any], None, str | None]
"""A search that returns the method that set a requested target on which there is no note yet."""


def find_target(session: Session, scenario: Scenario) -> _TargetSearch:
    """Give the findings of `scenario` a default target, unless it has targets.

    This tunes `sync` for its final value, and all methods if it is absent or does not improve.
    """
    plan, findings = session.plan, session.findings[scenario.name]
    rule = replace(plan.rule, criterion=plan.rule.metric_name)
    for is_baseline in (True, False) if not (scenario.targets or plan.is_short) else ():
        recipes = [r for r in plan.recipes if (r.label == BASELINE) == is_baseline]
        searches = {r.label: make_search(session, scenario, r, rule) for r in recipes}
        yield [search.run() for search in searches.values()]
        scores = {method: search.score for method, search in searches.items()}
        findings.scenario = with_final_target(scenario, plan.rule, scores)
        if reference := _find_reference(scenario, plan.rule, scores):
            return (yield from _refine_target(session, findings, searches[reference]))
    return None


def with_final_target(
    scenario: Scenario, rule: SelectionRule, scores: Mapping[str, RunScore]
) -> Scenario:
    """Return `scenario` with a target near the final value of the reference method."""
    if (best := _find_reference(scenario, rule, scores)) is None:
        return replace(scenario, target_source="none, because no method improved")
    return replace(
        scenario,
        targets=[rule.target(scenario.start[rule.metric_name], scores[best].final)],
        target_source=f"near the final value of tuned {best}",
    )


def add_note(findings: Findings, note: str) -> None:
    """Add a `note` on the default target to the scenario of `findings`, unless it is empty."""
    if note:
        findings.scenario = replace(findings.scenario, warnings=[*findings.scenario.warnings, note])


def _find_reference(
    scenario: Scenario, rule: SelectionRule, scores: Mapping[str, RunScore]
) -> str | None:
    """Return the method that sets the default target: `sync` if it improves, else the best."""
    start = scenario.start[rule.metric_name]
    improved = [m for m, s in scores.items() if rule.has_improved(start, s.final, s.noise)]
    if BASELINE in improved:
        return BASELINE
    if rule.is_strict:
        improved.sort()
    return min(improved, key=lambda m: rule.metric.sign * scores[m].final, default=None)


def _refine_target(session: Session, findings: Findings, baseline: MethodSearch) -> _TargetSearch:
    """Set the target to the worst smoothed value of the baseline's second half, on five seeds.

    If that is no better than the initial model, the target near the final value stays. A baseline
    with nothing to tune uses its first five reporting runs. The target stays `ROUNDING_FLOOR` of
    the progress short of the final value, where rounding errors dominate.
    """
    rule, method = session.plan.rule, baseline.recipe.label
    sign = rule.metric.sign
    requests = baseline.request_chosen()
    yield requests
    start = findings.scenario.start[rule.metric_name]
    final = sign * baseline.score.final
    rounding = ROUNDING_FLOOR * (sign * start - final)
    costs = []
    for request in requests:
        result = session.pool.get(request.key, request.stepsizes)
        curve = sustained_curve(sign * getattr(result, rule.metric_name)[:, 0])
        costs.append(float(curve[request.horizon.index_at(0.5, curve.size)]))
    target = sign * max(*costs, final + rounding)
    if rule.has_improved(start, target, baseline.score.noise):
        source = f"what tuned {method} sustains from half of the budget on"
        findings.scenario = replace(findings.scenario, targets=[target], target_source=source)
    if not findings.scenario.is_target_requested:
        return None
    levels = [sign * max(cost, min(costs) + rounding) for cost in costs]
    note = describe_spread(findings.scenario.get_metric(rule.metric_name), start, levels, method)
    add_note(findings, note)
    return None if note else method
