"""Choosing and running the search for the settings of one method."""

from __future__ import annotations

from asgrad.experiments.comparison.findings.records import Scenario
from asgrad.experiments.comparison.measuring.selection import SelectionRule
from asgrad.experiments.comparison.replays.executor import Search
from asgrad.experiments.comparison.tuning.halving import MethodSearch
from asgrad.experiments.comparison.tuning.precise import PreciseSearch
from asgrad.experiments.comparison.tuning.race import RaceSearch
from asgrad.experiments.comparison.tuning.ridge import RidgeSearch
from asgrad.experiments.comparison.tuning.session import Session
from asgrad.experiments.comparison.tuning.short import ShortSearch
from asgrad.methods.recipes import Recipe


def make_search(
    session: Session, scenario: Scenario, recipe: Recipe, rule: SelectionRule
) -> MethodSearch:
    """Return the search that suits `recipe` and `rule`. The package's docstring lists them."""
    plan = session.plan.for_method(recipe)
    search = RidgeSearch if plan.has_two_rates(recipe) else MethodSearch
    if plan.is_short:
        search = ShortSearch
    elif search is MethodSearch and plan.races and rule.by_time and scenario.targets:
        search = PreciseSearch if plan.is_precise else RaceSearch
    return search(plan, session.pool, session.simulator, scenario, recipe, rule)


def run_search(search: MethodSearch) -> Search:
    """Run all rounds of `search`. Stepsizes that the user listed are not refined."""
    yield [search.run()]
    if search.plan.refines_stepsizes:
        yield [search.refine()]


def lift_limit(search: MethodSearch, given: Recipe) -> Search:
    """Challenge the result of a race by a second one, without the limit that `given` has."""
    space = search.plan.get_second_space(search.scenario.name, given)
    if isinstance(search, RaceSearch) and space:
        yield [search.challenge(space)]
