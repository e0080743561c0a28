"""A comparison's question: its traces, its grids, and what its replays come to."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from asgrad._runs.keys import Horizon, Key, unite_stepsizes
from asgrad._runs.results import Scenario
from asgrad._runs.selection import SelectionRule
from asgrad.engine.replay.prepared import resolve_dtype
from asgrad.errors import AsgradError
from asgrad.experiments.comparison.initial_grid import BY_THEORY, grid_around
from asgrad.gossip import Gossip
from asgrad.methods import Pure
from asgrad.problems import Problem
from asgrad.problems.fingerprint import attributes_of, fingerprint
from asgrad.recipes import Recipe, parse_recipe
from asgrad.theorems import Constants
from asgrad.theory.certify import asked_stepsize
from asgrad.times import AnyTimes
from asgrad.trace import Trace


@dataclass(frozen=True)
class ComparisonPlan:
    """Everything that a comparison was asked, checked."""

    problems: dict[str, Problem]
    times: dict[str, AnyTimes]
    """By panel; those that have the same share their traces."""
    recipes: list[Recipe]
    user_grid: np.ndarray | None
    """The stepsizes that the user gave; None: a grid over 1/L."""
    extra_stepsizes: np.ndarray
    """What was added to a grid over 1/L."""
    constants: dict[str, Constants]
    """By panel, of what theory's stepsizes are to follow, around which each method's grid lies."""
    all_constants: bool
    """Whether these are all constants; else they are L alone, which costs nothing."""
    max_extensions: int
    seeds: list[int]
    horizon: Horizon
    rule: SelectionRule
    panels: list[Scenario]
    """With the targets that were asked for."""
    theory_stepsizes: Mapping[tuple[str, str], float] = field(default_factory=dict)
    """By panel and method, theory's stepsize, once traces say what the delays are."""

    @property
    def n_workers(self) -> int:
        """The number of workers, which is the same in all scenarios."""
        return next(iter(self.problems.values())).n_workers

    def identity(self) -> dict[str, Any]:
        """Return what must not change when a comparison goes on."""
        times = {panel: each.label for panel, each in self.times.items()}
        are_own = len({self._times_labels(panel) for panel in times}) > 1
        return {
            "problems": {name: fingerprint(each) for name, each in self.problems.items()},
            "times": times if are_own else next(iter(times.values())),
            **dataclasses.asdict(self.horizon),
            **{
                f"{name} in {recipe.label}": text
                for recipe in self.recipes
                for name, text in recipe.attributes.items()
            },
            **{
                f"{name} in {panel}" if len(times) > 1 else name: text
                for panel, each in self.times.items()
                for name, text in attributes_of(each.things, remember=True).items()
            },
        }

    def requested(self) -> dict[str, Any]:
        """Return what may be added to when a comparison goes on."""
        grid = BY_THEORY if self.all_constants else None
        return {
            "methods": [recipe.label for recipe in self.recipes],
            "stepsizes": grid if self.user_grid is None else self.user_grid.tolist(),
            "extra": self.extra_stepsizes.tolist(),
            "seeds": self.seeds,
        }

    def trace_groups(self) -> list[list[str]]:
        """Return the panels, side by side those whose workers meet the same."""
        found: dict[tuple[int, tuple[str, ...]], list[str]] = {}
        for panel, times in self.times.items():
            found.setdefault((id(times), self._times_labels(panel)), []).append(panel)
        return list(found.values())

    def _times_labels(self, panel: str) -> tuple[str, ...]:
        """Return, by recipe, what the workers of a panel meet; larger models take links longer."""
        return tuple(self.sized_times(panel, recipe).label for recipe in self.recipes)

    def sized_times(self, panel: str, recipe: Recipe) -> AnyTimes:
        """Return a panel's worker times with the bytes of the messages that links carry."""
        problem = self.problems[panel]
        itemsize = np.dtype(resolve_dtype(problem, None)).itemsize
        fitted = recipe.fitted(problem.dim, problem.shapes, problem.n_workers)
        return self.times[panel].sized(fitted.code_bytes, problem.dim, itemsize)

    def scenario_inputs(self) -> dict[str, tuple[Problem, AnyTimes]]:
        """Return each scenario's problem, and its worker times for uncompressed messages."""
        plain = parse_recipe("compare", Pure())
        return {
            name: (problem, self.sized_times(name, plain))
            for name, problem in self.problems.items()
        }

    def with_theory_stepsizes(self, traces: Mapping[Key, Trace]) -> ComparisonPlan:
        """Return the question with theory's stepsizes, unless a grid is given."""
        found = {}
        for panel, constants in self.constants.items() if self.user_grid is None else ():
            for recipe in self.recipes:
                if isinstance(recipe.method, Gossip) and not self.all_constants:
                    continue  # on slow graphs the best is thousands of times as long as it allows
                with suppress(AsgradError):  # no theorem speaks of it
                    trace = traces[Key(panel, recipe.label, self.seeds[0])]
                    stepsize = asked_stepsize(trace, constants, self.problems[panel].dim)
                    if 0 < stepsize < math.inf:
                        found[panel, recipe.label] = stepsize
        return dataclasses.replace(self, theory_stepsizes=found)

    def initial_grid(self, panel: str, recipe: Recipe | None = None) -> np.ndarray:
        """Return the grid with which a recipe begins on a panel; without one, around 1/L.

        None is longer than the longest that means anything to the recipe, unless it was given.
        """
        if self.user_grid is not None:
            return self.user_grid
        smoothness = self.constants[panel].smoothness
        label, largest = (recipe.label, recipe.largest_stepsize) if recipe else ("", math.inf)
        middle = min(self.theory_stepsizes.get((panel, label), 1.0 / smoothness), largest)
        grid = np.append(grid_around(middle, smoothness), self.extra_stepsizes)
        return unite_stepsizes([np.minimum(grid, largest)])
