"""Which replays take the steps of `torch.optim`, and their memory. This does not import PyTorch."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import product
from typing import Any

import numpy as np

from asgrad._base.specs import label
from asgrad.engine.replay.plan import Plan
from asgrad.engine.replay.preparation import Prepared
from asgrad.errors import warn
from asgrad.methods.gossip import Gossip
from asgrad.methods.parts.corrections import SampleWeights
from asgrad.methods.parts.encoders import Clip, PrivateMomentum
from asgrad.methods.parts.encoders.base import Encoder, n_state_blocks
from asgrad.methods.parts.optimizers import SGD, Adam, DelayedNesterov, HeavyBall, Nesterov
from asgrad.methods.parts.schedules import Schedule
from asgrad.methods.parts.stepsizes import Stepsize
from asgrad.methods.parts.work import Accumulation, LocalSteps
from asgrad.methods.parts.work.local_options import keeps_moments
from asgrad.methods.recipes import Parts, Recipe
from asgrad.problems.base import Problem
from asgrad.problems.rereading import had_torch_steps

# Exact types, because a subclass may have another kernel.
_OPTIMIZERS = SGD, HeavyBall, Nesterov, DelayedNesterov, Adam
_SUPPORTED = *_OPTIMIZERS, Clip, PrivateMomentum, Accumulation, LocalSteps, SampleWeights
_SUGGESTED_DIM = 1_000_000
_GOSSIP = "decentralized methods"


def takes_torch_steps(prepared: Prepared, parts: Parts, views: bool) -> bool:
    """Return True if the problem's option `torch_steps` applies; warn if it does not, or would."""
    problem = prepared.problem
    if prepared._ignores_torch_steps or not problem._is_module:
        return False
    obstacle = _GOSSIP if prepared.trace.header.own_models else find_torch_obstacle(problem, parts)
    recorded = had_torch_steps(prepared.trace.header)
    if problem._adopts_steps:  # the user asked for nothing, so nothing needs a warning
        return not (obstacle or views) and (
            problem._has_torch_steps if recorded is None else recorded
        )
    if recorded and not (obstacle or problem._has_torch_steps):
        warn(
            "replay: the trace was recorded with torch_steps=True, but the problem has False, so "
            "it rounds differently; use the same value to get the run's model."
        )
    if recorded is False:  # it may be that of a virtual training run, which is replayed exactly
        obstacle = obstacle or "a trace that was recorded without it"
    obstacle = obstacle or ("views=True" if views else "")
    # A comparison, whose replays stop early, warns once for all of them.
    if not prepared._stops_early and (text := _describe(problem, obstacle)):
        warn(f"replay: {text}")
    return problem._has_torch_steps and not obstacle


def find_torch_obstacle(problem: Problem, parts: Parts) -> str:
    """Return a phrase that names what needs the default steps, or "" if nothing does."""
    if type(problem).kernels is not Problem.kernels:
        return "a subclass with its own kernels"
    if isinstance(parts, Recipe) and isinstance(parts.method, Gossip):
        return _GOSSIP
    return "".join(f"+{label(part)}" for part in parts.stages if not _is_supported(part))


def _is_supported(part: object) -> bool:
    if isinstance(part, Stepsize | Schedule):  # their own kernels give the factors
        return True
    has_options = isinstance(part, Encoder) and (part.feedback or part.twice)
    return type(part) in _SUPPORTED and not has_options


def is_on_accelerator(problem: Any) -> bool:
    """Return True for a `TorchProblem` on a device other than the CPU."""
    return hasattr(type(problem), "_has_fast_convolutions") and problem.device.type != "cpu"


def _describe(problem: Problem, obstacle: str) -> str:
    """Return the warning that `torch_steps` does not apply, or that it would help; or else ""."""
    if problem._has_torch_steps:
        return obstacle and f"torch_steps does not support {obstacle}; using the default steps."
    if obstacle or not is_on_accelerator(problem) or problem.dim <= _SUGGESTED_DIM:
        return ""
    return "each gradient copies the model to the device; torch_steps=True would keep it there."


def list_torch_warnings(problems: Iterable[Problem], recipes: Iterable[Recipe]) -> list[str]:
    """Return the distinct warnings on `torch_steps` for a comparison."""
    pairs = product(
        [each for each in problems if each._is_module and not each._adopts_steps], recipes
    )
    texts = (_describe(problem, find_torch_obstacle(problem, recipe)) for problem, recipe in pairs)
    return list(filter(None, dict.fromkeys(texts)))


def get_row_steps(plan: Plan) -> np.ndarray:
    """Return the step of each row of `plan`."""
    return np.repeat(np.arange(plan.first_row.size - 1), np.diff(plan.first_row))


def estimate_torch_bytes(
    problem: Problem, parts: Parts, plan: Plan, dtype: str, average: bool
) -> int:
    """Return the main memory of one run with `torch_steps`, without its final model."""
    size = problem.dim * np.dtype(dtype).itemsize
    if is_on_accelerator(problem):
        return 2 * size  # x_0, and the buffer from which it is uploaded
    n_entries, n_states = int(plan.entry.max(initial=-1)) + 1, n_state_blocks(parts.encoder)
    n_blocks = 3 + _count_waiting(plan, n_states > 0)  # x_0, the model, and a new gradient
    n_blocks += parts.optimizer.n_blocks() + problem.n_workers * n_states
    n_blocks += 2 * problem.n_workers * keeps_moments(parts.work)
    n_blocks += n_entries + 2 * (n_entries > 0) + 2 * problem.evaluates_gradient
    n_blocks += 3 if isinstance(parts.work, LocalSteps) else int((plan.work > 1).any())
    return n_blocks * size + average * 16 * problem.dim + problem._activation_bytes


def _count_waiting(plan: Plan, are_separate: bool) -> int:
    """Return the largest number of gradients, or of sums of them, that wait for their step."""
    rows = np.flatnonzero(plan.computes)
    rows = rows[np.argsort(plan.read_step[rows], kind="stable")]
    steps = get_row_steps(plan)
    sums = np.column_stack([steps[rows], plan.entry[rows]])
    first = rows[np.unique(sums, axis=0, return_index=True)[1]]
    if are_separate:
        first = np.union1d(first, rows[plan.read_step[rows] < steps[rows]])
    n_used = np.searchsorted(np.sort(steps[first]), np.sort(plan.read_step[first]))
    return int((np.arange(1, first.size + 1) - n_used).max(initial=0))
