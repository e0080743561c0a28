"""The memory of a comparison: what its replays need, and what they leave for final models."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from asgrad._base.run_copies import copy_deeply
from asgrad._base.system import available_memory
from asgrad.engine.replay.averaging import count_average_bytes
from asgrad.engine.replay.buffers import estimate_buffer_bytes
from asgrad.engine.replay.gossip_task import estimate_node_bytes
from asgrad.engine.replay.plan import plan_replay
from asgrad.engine.replay.preparation import resolve_dtype
from asgrad.engine.replay.replay import limit_large_batch
from asgrad.engine.replay.torch_support import estimate_torch_bytes, find_torch_obstacle
from asgrad.engine.simulation import simulate
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.experiments.comparison.planning.run_counts import (
    count_follow_up_runs,
    count_tuning_runs,
)
from asgrad.experiments.comparison.planning.sparse_steps import takes_sparse_steps
from asgrad.experiments.comparison.replays.executor import count_module_lanes
from asgrad.experiments.comparison.variants.momentum import MOMENTA, WORKER, set_tuned_parameter
from asgrad.methods.gossip import Gossip
from asgrad.methods.recipes import Recipe
from asgrad.problems.linear.sparsity import is_wide
from asgrad.trace import Trace

_PILOT_JOBS = 500
_PILOT_DIM = 1 << 20  # from which the stored versions of a module are counted in a pilot
_MARGIN = 1.25  # for errors of the estimate, and for the traces and curves
_RESERVE = 0.5  # replays; for results that wait to be recorded, and for the summary
_ALWAYS_KEPT_BYTES = 1 << 26  # of final models; dropping so little would not save a comparison


def limit_threads(threads: int, replay_bytes: int, final_bytes: int) -> int:
    """Return how many of `threads` replays fit in memory beside the final models; at least 1."""
    free = available_memory()
    if final_bytes > _ALWAYS_KEPT_BYTES:
        free -= _MARGIN * final_bytes + _RESERVE * replay_bytes
    return max(1, int(min(threads, free / max(_MARGIN * replay_bytes, 1))))


def count_spare_bytes(plan: ComparisonPlan, threads: int, replay_bytes: int) -> float:
    """Return the memory that the replays of `plan` on `threads` threads leave for final models."""
    n_runs = _count_reported_runs(plan)
    if n_runs < threads:  # counting the tuning runs constructs users' methods
        n_runs += len(plan.recipes) * count_tuning_runs(plan)
    reserved = (_MARGIN * min(threads, len(plan.problems) * n_runs) + _RESERVE) * replay_bytes
    return max(available_memory() - reserved, _ALWAYS_KEPT_BYTES)


def count_final_bytes(plan: ComparisonPlan) -> int:
    """Return the memory of all final models, if the comparison takes all its further seeds."""
    problems = plan.problems.values()
    sizes = (each.dim * np.dtype(resolve_dtype(each, None)).itemsize for each in problems)
    return _count_reported_runs(plan) * sum(sizes)


def count_reported_stepsizes(plan: ComparisonPlan) -> int:
    """Return the number of stepsizes at which a method runs on the reporting seeds."""
    if plan.is_short or (plan.tuning_seeds and plan.user_grid is None):
        return 1
    return max(plan.initial_grid(name).size for name in plan.problems)


def _count_reported_runs(plan: ComparisonPlan) -> int:
    """Return the runs of one scenario that keep their final models."""
    n_lanes = sum(count_reported_stepsizes(plan.for_method(recipe)) for recipe in plan.recipes)
    n_later = len({*plan.further_seeds} - plan.seeds_without_models)
    n_later += count_follow_up_runs(replace(plan, options=replace(plan.options, precise=False)))
    return len(plan.seeds) * n_lanes + len(plan.recipes) * n_later


def count_replay_bytes(plan: ComparisonPlan) -> int:
    """Return the peak memory of the largest replay of a comparison, with its final models."""
    if plan.momentum_methods:  # the exact delays need a full simulation, which may be too long
        plan = replace(plan, is_rough=True)
    return max(
        _count_bytes(plan, name, recipe) for name in plan.problems for recipe in plan.recipes
    )


def has_sparse_runs(plan: ComparisonPlan, scenario: str, recipe: Recipe) -> bool:
    """Return True if all runs of `recipe` take sparse steps. Momentum and averaging are dense."""
    is_dense = plan.horizon.average or recipe.label in (plan.momentum_methods or ())
    return not is_dense and takes_sparse_steps(plan.problems[scenario], recipe)


def simulate_pilot(plan: ComparisonPlan, scenario: str, recipe: Recipe) -> Trace:
    """Return the first jobs of a run of `recipe`."""
    limit = max(_PILOT_JOBS, 10 * plan.n_workers)
    return simulate(
        plan.bind(scenario, plan.with_derived_steps(scenario, recipe), plan.seeds[0]),
        plan.sized_times(scenario, recipe),
        n_workers=plan.n_workers,
        **plan.horizon.limits_within(jobs=limit),
        seed=plan.seeds[0],
    )


def _count_bytes(plan: ComparisonPlan, scenario: str, recipe: Recipe) -> int:
    """Return the peak memory of one thread that replays `recipe` in `scenario`."""
    problem, seed = plan.problems[scenario], plan.seeds[0]
    n_lanes = 1 if plan.is_short else plan.initial_grid(scenario).size
    dtype = resolve_dtype(problem, None)
    if is_module := problem._is_module:
        n_lanes = min(n_lanes, count_module_lanes(problem))
    other = problem._activation_bytes
    if is_module or is_wide(problem):  # the final models, which the result copies
        other += 2 * n_lanes * problem.dim * np.dtype(dtype).itemsize
    per_average = count_average_bytes(problem.dim, 1) if plan.horizon.average else 0
    if isinstance(recipe.method, Gossip):
        nodes = estimate_node_bytes(problem, recipe.method, n_lanes, dtype)
        return other + n_lanes * per_average + nodes
    is_sparse = has_sparse_runs(plan, scenario, recipe)
    takes_torch_steps = problem._has_torch_steps and not find_torch_obstacle(problem, recipe)
    if takes_torch_steps or (is_module and problem.dim >= _PILOT_DIM):
        trace = simulate_pilot(plan, scenario, recipe)
        _, n_slots, n_entries = plan_replay(trace, np.zeros(0, np.int64))
    else:
        n_slots = 1 if is_sparse else problem.n_workers + 1
        method = copy_deeply(plan.bind(scenario, recipe, seed).method)
        n_entries = method.begin(problem.n_workers, seed).n_entries
    if plan.momentum_methods and plan.get_parameters(scenario, recipe).has_forms:
        recipe = set_tuned_parameter(recipe, WORKER, MOMENTA[-1])  # one buffer per worker
    if takes_torch_steps:
        final = problem.dim * np.dtype(dtype).itemsize
        average = plan.horizon.average
        return final + estimate_torch_bytes(problem, recipe, dtype, n_slots, n_entries, average)
    limit = limit_large_batch(problem, is_sparse) if is_wide(problem) else None
    n_batched = min(n_lanes, limit or n_lanes)
    buffers = estimate_buffer_bytes(
        problem, recipe, n_batched, dtype, n_slots, n_entries, local=recipe.work is not None
    )
    return other + n_batched * per_average + buffers
