"""A comparison's question: its traces, its grids, and what its replays come to."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import product
from typing import Any

import numpy as np

from asgrad._runs.keys import BASELINE, Horizon, Key, unite_stepsizes
from asgrad._runs.results import Cell, Scenario, make_cells, select_stepsize
from asgrad._runs.selection import SelectionRule, has_changed, has_improved, window_median
from asgrad._runs.theory_inputs import LazyTheoryInputs
from asgrad._utils.system import check_memory, format_bytes, thread_clock
from asgrad.engine.replay import Result, replay
from asgrad.engine.replay.buffers import estimate_buffer_bytes
from asgrad.engine.replay.gossip_task import estimate_node_bytes
from asgrad.engine.replay.prepared import resolve_dtype
from asgrad.engine.simulation import simulate
from asgrad.engine.simulation.simulate import expected_cost
from asgrad.errors import AsgradError
from asgrad.experiments.comparison.executor import ReplayPool
from asgrad.experiments.comparison.initial_grid import BY_THEORY, GRID_SIZE, grid_around
from asgrad.gossip import Gossip
from asgrad.methods import Pure
from asgrad.problems import Problem
from asgrad.problems.fingerprint import attributes_of, fingerprint
from asgrad.recipes import Recipe, parse_recipe
from asgrad.theorems import Constants
from asgrad.theory.certify import asked_stepsize
from asgrad.times import AnyTimes, Fixed
from asgrad.trace import Trace

_AT_ONCE = 2  # stepsizes by which a grid grows
_OCTAVE = 2.0 * (1.0 + 1e-9)  # apart are the best stepsize and those beside it, at most
_LONG = 7200.0  # seconds that are asked about first
_MEASURABLE = 0.02  # seconds beside which the beginning of a replay does not count
_TRIALS = ((1, 3), (4, 1), (32, 1), (256, 1), (2048, 1))
"""Steps, and how often they are tried: the first time something may be compiled."""
_ROW_BYTES = 300  # of an evaluation in a result, and in the table that becomes metrics.parquet
_FEWER = "ask for fewer evaluations, methods, seeds or stepsizes, or insist"
_REMEDY = (
    "compare fewer methods, seeds or stepsizes, lower the limit, or insist: force=True, on the "
    "command line --insist"
)


@dataclass(frozen=True)
class ComparisonPlan:
    """Everything that a comparison was asked, checked."""

    problems: dict[str, Problem]
    times: dict[str, AnyTimes]
    """By panel; those that have the same share their traces."""
    recipes: list[Recipe]
    given: np.ndarray | None
    """The stepsizes that the user gave; None: a grid over 1/L."""
    extra: np.ndarray
    """What was added to a grid over 1/L."""
    constants: dict[str, Constants]
    """By panel, of what theory's stepsizes are to follow, around which each method's grid lies."""
    are_measured: bool
    """Whether these are all constants; else they are L alone, which costs nothing."""
    most_wider: int
    seeds: list[int]
    horizon: Horizon
    rule: SelectionRule
    panels: list[Scenario]
    """With the targets that were asked for."""
    by_theory: Mapping[tuple[str, str], float] = field(default_factory=dict)
    """By panel and method, theory's stepsize, once traces say what the delays are."""

    def identity(self) -> dict[str, Any]:
        """Return what must not change when a comparison goes on."""
        times = {panel: each.label for panel, each in self.times.items()}
        are_own = len({self._meets(panel) for panel in times}) > 1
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

    def asked(self) -> dict[str, Any]:
        """Return what may be added to when a comparison goes on."""
        grid = BY_THEORY if self.are_measured else None
        return {
            "methods": [recipe.label for recipe in self.recipes],
            "stepsizes": grid if self.given is None else self.given.tolist(),
            "extra": self.extra.tolist(),
            "seeds": self.seeds,
        }

    def check_cost(self, threads: int) -> None:
        """Refuse what memory cannot hold, or what takes hours, before it begins.

        Both are guessed: the jobs from the first of every method, their gradients from a few.
        """
        first = next(iter(self.problems.values()))
        n_seeds, n_lanes = len(self.seeds), max(self.base(name).size for name in self.problems)
        n_rows = n_seeds * n_lanes * len(self.recipes) * len(self.problems)
        n_rows *= self.horizon.most_moments
        check_memory("compare", f"{n_rows:.2g} evaluations", n_rows * _ROW_BYTES, _FEWER)
        n_bytes = float(threads * max(self._replay_bytes(name) for name in self.problems))
        all_jobs = gradients = seconds = 0.0
        for panels in self._with_shared_traces():
            costs = [
                expected_cost(
                    recipe,
                    self._sized(panels[0], recipe),
                    n_workers=first.n_workers,
                    steps=self.horizon.steps,
                    until_time=self.horizon.until_time,
                    seed=self.seeds[0],
                )
                for recipe in self.recipes
            ]
            jobs = n_seeds * sum(cost.jobs for cost in costs)
            if math.isinf(jobs):  # nothing is known of one that comes no nearer to its limit
                return
            all_jobs += jobs
            # A part of the dropped and cancelled jobs' gradients is not computed: an upper bound.
            gradients += jobs * n_lanes * len(panels)
            seconds += n_seeds * sum(cost.seconds for cost in costs)
            seconds += sum(self._job_seconds(name) * jobs for name in panels) / threads
            n_bytes += n_seeds * sum(cost.n_bytes for cost in costs)
        said = f"about {all_jobs:.2g} jobs, {gradients:.2g} gradients, {_hours(seconds)}"
        check_memory("compare", said, n_bytes, _REMEDY)
        if not seconds <= _LONG:
            raise AsgradError(
                f"compare: this would take {said} and {n_bytes / 1e9:.2g} GB of memory (guessed "
                f"from its beginning); {_REMEDY}."
            )

    def _replay_bytes(self, panel: str) -> int:
        """Return the most that a replay of a panel takes at all its stepsizes."""
        problem = self.problems[panel]
        n_lanes, dtype = self.base(panel).size, resolve_dtype(problem, None)

        def taken(recipe: Recipe) -> int:
            """Return what a recipe takes."""
            method, n_workers = recipe.method, problem.n_workers
            if isinstance(method, Gossip):
                return estimate_node_bytes(problem, method, n_lanes, dtype)
            return estimate_buffer_bytes(
                problem, recipe, n_lanes, dtype, n_workers + 1,
                method.begin(n_workers, self.seeds[0]).n_entries,
                local=recipe.work is not None,
            )  # fmt: skip

        return max(map(taken, self.recipes))

    def _job_seconds(self, panel: str) -> float:
        """Return how long the gradients of a job take at all stepsizes of a panel, measured.

        One that comes from elsewhere may take long, so that few are tried at first.
        """
        problem = self.problems[panel]
        for steps, n_times in _TRIALS:
            trace = simulate(Pure(), Fixed(), n_workers=problem.n_workers, steps=steps)
            took = math.inf
            for _ in range(n_times):
                start = thread_clock()
                replay(trace, problem, self.base(panel), evaluations=0, threads=1)
                took = min(took, thread_clock() - start)
            if took > _MEASURABLE:
                break
        return took / steps

    def _with_shared_traces(self) -> list[list[str]]:
        """Return the panels, side by side those whose workers meet the same."""
        found: dict[tuple[int, tuple[str, ...]], list[str]] = {}
        for panel, times in self.times.items():
            found.setdefault((id(times), self._meets(panel)), []).append(panel)
        return list(found.values())

    def _meets(self, panel: str) -> tuple[str, ...]:
        """Return, by recipe, what the workers of a panel meet; larger models take links longer."""
        return tuple(self._sized(panel, recipe).label for recipe in self.recipes)

    def _sized(self, panel: str, recipe: Recipe) -> AnyTimes:
        """Return a panel's worker times with the bytes of the messages that links carry."""
        problem = self.problems[panel]
        itemsize = np.dtype(resolve_dtype(problem, None)).itemsize
        fitted = recipe.fitted(problem.dim, problem.shapes, problem.n_workers)
        return self.times[panel].sized(fitted.code_bytes, problem.dim, itemsize)

    def simulate(self, force: bool) -> dict[Key, Trace]:
        """Return the traces by panel, method and seed."""
        found = {}
        for panels in self._with_shared_traces():
            for recipe, seed in product(self.recipes, self.seeds):
                trace = simulate(
                    recipe,
                    self._sized(panels[0], recipe),
                    n_workers=next(iter(self.problems.values())).n_workers,
                    steps=self.horizon.steps,
                    until_time=self.horizon.until_time,
                    seed=seed,
                    force=force,
                )
                found.update({Key(panel, recipe.label, seed): trace for panel in panels})
        return found

    def grounds(self, traces: Mapping[Key, Trace]) -> LazyTheoryInputs:
        """Return what theory must know of each panel."""
        plain = parse_recipe("compare", Pure())
        panels = {
            panel: (problem, self._sized(panel, plain)) for panel, problem in self.problems.items()
        }
        return LazyTheoryInputs(panels, traces)

    def with_theory(self, traces: Mapping[Key, Trace]) -> ComparisonPlan:
        """Return the question with theory's stepsizes, unless a grid is given."""
        found = {}
        for panel, constants in self.constants.items() if self.given is None else ():
            for recipe in self.recipes:
                if isinstance(recipe.method, Gossip) and not self.are_measured:
                    continue  # on slow graphs the best is thousands of times as long as it allows
                with suppress(AsgradError):  # no theorem speaks of it
                    trace = traces[Key(panel, recipe.label, self.seeds[0])]
                    stepsize = asked_stepsize(trace, constants, self.problems[panel].dim)
                    if 0 < stepsize < math.inf:
                        found[panel, recipe.label] = stepsize
        return dataclasses.replace(self, by_theory=found)

    def base(self, panel: str, recipe: Recipe | None = None) -> np.ndarray:
        """Return the grid with which a recipe begins on a panel; without one, around 1/L.

        None is longer than the longest that means anything to the recipe, unless it was given.
        """
        if self.given is not None:
            return self.given
        smoothness = self.constants[panel].smoothness
        label, largest = (recipe.label, recipe.largest_stepsize) if recipe else ("", math.inf)
        middle = min(self.by_theory.get((panel, label), 1.0 / smoothness), largest)
        grid = np.append(grid_around(middle, smoothness), self.extra)
        return unite_stepsizes([np.minimum(grid, largest)])

    def first_grids(self, finished: Mapping[Key, Any]) -> dict[tuple[str, str], np.ndarray]:
        """Return the first stepsizes of every panel and method, with those of a finished run.

        Those of an unfinished one are asked for again as they were, in the same order, so that it
        ends as if nothing had happened.
        """
        grids = {}
        for panel in self.problems:
            for recipe in self.recipes:
                pair = panel, recipe.label
                mine = [finished[key].stepsizes for key in finished if key[:2] == pair]
                grids[pair] = unite_stepsizes([*mine, self.base(panel, recipe)])
        return grids

    def widen(self, work: ReplayPool, pair: tuple[str, str]) -> np.ndarray:
        """Return the stepsizes that a method is to be tried at as well.

        They lie beyond the edge at which its best lies, unless the grid has grown enough there, or
        the smallest stepsize hardly moves the model already; and at half and twice the best, where
        a grid of our own has gaps.
        """
        panel = next(panel for panel in self.panels if panel.name == pair[0])
        recipe = next(recipe for recipe in self.recipes if recipe.label == pair[1])
        base = self.base(panel.name, recipe)
        results, traces = self._runs(work, *pair)
        grid = results[0].stepsizes
        best = select_stepsize(results, traces, self.rule, panel.targets)
        down = best is None
        if best == 0:
            down = has_changed(panel.start[self.rule.measure], self._end(results, best))
        more = []
        if down:
            more += self._beyond(grid, base, -1)
        elif best == grid.size - 1:
            more += self._beyond(grid, base, 1)
        if self.given is None and self.most_wider and best is not None:
            if best > 0 and grid[best] > _OCTAVE * grid[best - 1]:
                more.append(grid[best] / 2.0)
            if best < grid.size - 1 and grid[best + 1] > _OCTAVE * grid[best]:
                more.append(grid[best] * 2.0)
        return np.setdiff1d(np.minimum(more, recipe.largest_stepsize), grid)

    def _beyond(self, grid: np.ndarray, base: np.ndarray, side: int) -> list[float]:
        """Return the next stepsizes below (−1) or above (1) a grid, which began as `base`."""
        grid, base = grid[::side], base[::side]
        ratio = base[-1] / base[-2] if self.given is not None and base.size > 1 else 2.0**side
        room = self.most_wider - int((side * grid > side * base[-1]).sum())
        return [grid[-1] * ratio**k for k in range(1, min(room, _AT_ONCE) + 1)]

    def conclude(self, work: ReplayPool) -> tuple[list[Scenario], list[Cell]]:
        """Choose targets and stepsizes; return the panels with a finished method, and the grid."""
        begun = [panel for panel in self.panels if self._finished(panel, work)]
        panels = [self._with_targets(panel, work) for panel in begun]
        cells = []
        for panel in panels:
            for label in self._finished(panel, work):
                results, traces = self._runs(work, panel.name, label)
                best = select_stepsize(results, traces, self.rule, panel.targets)
                for seed, result, trace in zip(self.seeds, results, traces, strict=True):
                    cells += make_cells(panel, label, seed, result, trace, best, self.rule)
        return panels, cells

    def _runs(self, work: ReplayPool, panel: str, method: str) -> tuple[list[Result], list[Trace]]:
        """Return a method's results and traces on a panel, one a seed."""
        keys = [Key(panel, method, seed) for seed in self.seeds]
        return [work.results[key] for key in keys], [work.traces[key] for key in keys]

    def _end(self, results: list[Result], lane: int) -> float:
        """Return where a method ends at a stepsize, the median over the seeds."""
        ends = [
            window_median(getattr(r, self.rule.measure), self.rule.window)[lane] for r in results
        ]
        return float(np.median(ends))

    def _finished(self, panel: Scenario, work: ReplayPool) -> list[str]:
        """Return the methods that were finished on a panel."""
        labels = [recipe.label for recipe in self.recipes]
        return [
            label
            for label in labels
            if all(Key(panel.name, label, seed) in work.results for seed in self.seeds)
        ]

    def _with_targets(self, panel: Scenario, work: ReplayPool) -> Scenario:
        """Return the panel with a target of its own where none was asked for."""
        if panel.targets:
            return panel
        measure = self.rule.judged
        ends: dict[str, float] = {}
        for label in self._finished(panel, work):
            results, traces = self._runs(work, panel.name, label)
            best = select_stepsize(results, traces, self.rule, [])
            if best is not None:
                ends[label] = self._end(results, best)
        ends = {
            k: v for k, v in ends.items() if has_improved(measure, panel.start[measure.name], v)
        }
        if not ends:
            return dataclasses.replace(panel, target_source="no method gains: there is no target")
        whose = BASELINE if BASELINE in ends else min(ends, key=lambda k: measure.sign * ends[k])
        target = self.rule.target(panel.start[measure.name], ends[whose])
        return dataclasses.replace(
            panel, targets=[target], target_source=f"near what tuned {whose} reaches"
        )

    def in_order(self, results: Mapping[Key, Result]) -> dict[Key, Result]:
        """Return results in the order in which panels, methods and seeds were asked for."""
        keys = (
            Key(panel, recipe.label, seed)
            for panel in self.problems
            for recipe in self.recipes
            for seed in self.seeds
        )
        return {key: results[key] for key in keys if key in results}

    def notes(self, panels: Sequence[Scenario], traces: Mapping[Key, Trace]) -> list[str]:
        """Return how the numbers came about, in sentences."""
        found = [f"Horizon: {self.horizon.words}.", self.rule.sentence(len(self.seeds))]
        if self.given is not None:
            grid = f"Grid: {', '.join(f'{s:.4g}' for s in self.given)}"
        elif self.by_theory:
            what = "all constants" if self.are_measured else "L and the delays"
            grid = f"Grid: {GRID_SIZE} stepsizes 4^k/L around what theory asks for by {what}"
        else:
            grid = f"Grid: {GRID_SIZE} stepsizes 4^k/L around 1/L"
        if self.given is None:
            grid += "".join(f", {stepsize:.4g}" for stepsize in self.extra)
        if self.given is None and self.most_wider:
            grid += ", then half and twice the best"
        if self.most_wider:
            grid += f"; grown by up to {self.most_wider} on a side where the best is at the edge"
        found.append(f"{grid}.")
        for panel in panels:
            name = f" ({panel.name})" if len(panels) > 1 else ""
            if not math.isnan(panel.smoothness):
                found.append(f"L = {panel.smoothness:.4g}{name}: {panel.smoothness_source}.")
            if self.are_measured:
                asked = [(r.label, self.by_theory.get((panel.name, r.label))) for r in self.recipes]
                none = "none, so the grid lies around 1/L"
                words = "; ".join(f"{k} {f'{s:.4g}' if s else none}" for k, s in asked)
                found.append(f"Theory's stepsizes{name}: {words}.")
            found.append(f"Target{name}: {panel.target_source}.")
        n_workers = next(iter(self.problems.values())).n_workers
        said = {r.label: r.method.defaults(n_workers) for r in self.recipes}
        settled = [f"{label} {text}" for label, text in said.items() if text]
        if settled:
            found.append(f"By default: {'; '.join(settled)}.")
        for whom, said_of in (
            ("from worker to worker", self._told),
            ("to the server", self._delivered),
        ):
            sent = {panel.name: said_of(panel.name, traces) for panel in panels}
            for name, words in sent.items():
                of = f" ({name})" if len(set(sent.values())) > 1 else ""
                if words:
                    found.append(f"Sent {whom}{of}, in the mean over the seeds: {words}.")
        return list(dict.fromkeys(found))

    def _told(self, panel: str, traces: Mapping[Key, Trace]) -> str:
        """Say how many bytes workers without a server told one another, as they are encoded."""
        found = {}
        for recipe in self.recipes:
            counts = [traces[Key(panel, recipe.label, seed)].n_sent for seed in self.seeds]
            if any(counts):
                # With one model for all it is sums of codes that travel, and those are whole.
                has_own = isinstance(recipe.method, Gossip) and recipe.method.own_models
                vector = self._vector_bytes(panel, recipe if has_own else Recipe(recipe.method))
                found[recipe.label] = format_bytes(vector * float(np.mean(counts)))
        return "; ".join(f"{label} {said}" for label, said in found.items())

    def _delivered(self, panel: str, traces: Mapping[Key, Trace]) -> str:
        """Say how many bytes came to the server, if any recipe encodes its gradients."""
        served = [each for each in self.recipes if not isinstance(each.method, Gossip)]
        found = []
        for recipe in served if any(each.encoder for each in served) else ():
            runs = [traces[Key(panel, recipe.label, seed)] for seed in self.seeds]
            count = float(np.mean([run.summary.n_computed for run in runs]))
            vector = self._vector_bytes(panel, recipe)
            sizes = f"{format_bytes(vector)} a job, {format_bytes(vector * count)} in all"
            found.append(f"{recipe.label} {sizes}")
        return "; ".join(found)

    def _vector_bytes(self, panel: str, recipe: Recipe) -> float:
        """Return how many bytes a gradient of a panel's problem takes, as a recipe encodes it."""
        problem = self.problems[panel]
        fitted = recipe.fitted(problem.dim, problem.shapes, problem.n_workers)
        return fitted.code_bytes(problem.dim, np.dtype(resolve_dtype(problem, None)).itemsize)


def _hours(seconds: float) -> str:
    """Return a duration in words."""
    if seconds < 120:
        return f"{seconds:.2g} seconds"
    return f"{seconds / 60:.2g} minutes" if seconds < 7200 else f"{seconds / 3600:.2g} hours"
