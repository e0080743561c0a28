"""The stepsizes that reach the target first, where the grid protocol has chosen others.

That protocol derives its default target from the tuned runs, so it tunes them for their final value
even if it ranks them by time.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from statistics import median

from asgrad.engine.replay import Status
from asgrad.experiments.comparison.findings.records import Cell, ComparisonLike, Scenario


def find_faster_stepsizes(comparison: ComparisonLike, scenario: Scenario) -> dict[str, float]:
    """Return the fastest stepsize of each method whose chosen one has a longer median time."""
    if comparison.tuning or not (comparison.rule.by_time and scenario.targets):
        return {}
    grids: dict[str, dict[float, list[Cell]]] = defaultdict(lambda: defaultdict(list))
    for cell in comparison.cells:
        if cell.scenario == scenario.name:
            grids[cell.method][cell.stepsize].append(cell)
    faster = {}
    for method, grid in grids.items():
        stable = [
            cells for cells in grid.values() if all(c.status != Status.DIVERGED for c in cells)
        ]
        fastest = min(stable, key=_sort_key, default=None)
        if fastest and not fastest[0].chosen:
            faster[method] = fastest[0].stepsize
    return faster


def _sort_key(cells: list[Cell]) -> tuple[float, bool]:
    """Order stepsizes by the median time of their `cells`; the chosen one wins a tie."""
    return median(cell.times_to_target[0] for cell in cells), not cells[0].chosen


def choose_fastest_stepsizes[Comparison: ComparisonLike](comparison: Comparison) -> Comparison:
    """Return a copy for display, in which the stepsizes of `find_faster_stepsizes` are chosen."""
    faster = {s.name: find_faster_stepsizes(comparison, s) for s in comparison.scenarios}
    cells = []
    for cell in comparison.cells:
        best = faster[cell.scenario].get(cell.method)
        cells.append(cell if best is None else replace(cell, chosen=cell.stepsize == best))
    return replace(comparison, cells=cells)  # type: ignore[type-var]
