"""Trial runs that decide whether user-defined kernels can compute several lanes at once.

A lane is one stepsize and seed of a replay. A kernel that mixes lanes, or writes to the parameters
that they share, is still right for a single lane. A replay then computes its lanes one at a time.
That is always correct, so a kernel whose trial fails for any other reason is treated the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial
from typing import NamedTuple

import numpy as np

from asgrad.errors import warn
from asgrad.kernels import HasKernel, is_builtin
from asgrad.kernels.cache import fingerprint
from asgrad.methods.gossip import Gossip
from asgrad.methods.parts.corrections import Correction
from asgrad.methods.parts.encoders import Encoder
from asgrad.methods.parts.optimizers import Optimizer
from asgrad.methods.parts.schedules import Schedule
from asgrad.methods.parts.stepsizes import StatefulStepsize, Stepsize
from asgrad.methods.recipes.kernel_validation import KernelBuffers, ModelLayout, shrink_part
from asgrad.problems.base import CompiledProblem, Packed, Problem

# The magnitude of each lane's values. They differ widely, to reach branches such as clipping. The
# last lane has diverged in the last step.
_SCALES = np.array([1.0, 1e-3, 1e9, 0.1])
_STEPSIZES = np.array([0.1, 0.4, 0.02, 0.003])
# Steps and delays. The late steps reach code that follows a warm-up or runs periodically.
_STEPS = ((0, 0), (1, 1), (2, 0), (3, 2), (23_999, 100), (24_000, 7), (24_001, 3))
_TILES = 64  # repetitions of the stepsizes that an optimizer receives
_GOSSIP_DIM = 64
_STATE_HINT = "keep state in `memory` (see n_blocks), or in a StatefulStepsize"


class _Trial(NamedTuple):
    """The findings of a kernel's trial."""

    mixes_lanes: bool
    writes_parameters: bool
    has_failed: bool
    """Whether the kernel raised an error as plain Python, so that nothing is known."""


_TRIALS: dict[Hashable, _Trial] = {}
"""Earlier trials, because a comparison asks before each of its replays."""


def check_part_lanes(part: object, model: ModelLayout) -> bool:
    """Return True if the kernel of `part` needs one lane at a time, and warn of the reason."""
    if not (isinstance(part, HasKernel) and part.is_user_defined):
        return False
    function = getattr(type(part).kernel, "py_func", type(part).kernel)
    has_lanes = not isinstance(part, Stepsize | Schedule)
    if is_builtin(function):  # inherited
        return False
    shrunk = None if isinstance(part, StatefulStepsize) else shrink_part(part, model)
    if shrunk is None:
        return has_lanes
    small = model.small
    buffers = shrunk[1]
    key = type(part), buffers.parameters.tobytes(), buffers[1:], small.n_workers
    steps = partial(_run_part, part, function, buffers, small.n_workers)
    trial = _get_trial(function, key, steps, buffers.parameters)
    _warn_of_findings(part, "kernel writes to `parameters`", trial, _STATE_HINT)
    return trial.writes_parameters or (has_lanes and any(trial))


def check_gossip_lanes(method: Gossip, parameters: np.ndarray, n_turns: int) -> bool:
    """Like `check_part_lanes`, for a gossip rule with its `parameters` and rounds per step."""
    function = getattr(method.rule, "py_func", method.rule)
    if is_builtin(function):
        return False
    key = type(method), parameters.tobytes(), n_turns, method.n_sent, method.n_own
    trial = _get_trial(function, key, partial(_run_rule, method, function, n_turns), parameters)
    _warn_of_findings(method, "rule writes to `parameters`", trial, "keep state in n_own vectors")
    return any(trial)


def check_problem_lanes(problem: Problem, packed: Packed) -> bool:
    """Like `check_part_lanes`, for the kernels of a compiled problem with its `packed` data."""
    if not isinstance(problem, CompiledProblem):
        return False
    kernels = problem.kernels()
    if is_builtin(kernels.gradient) and is_builtin(kernels.evaluation):
        return False
    gradient, evaluation = (getattr(kernel, "py_func", kernel) for kernel in kernels[:2])
    key = fingerprint(evaluation), problem.dim, packed.values.dtype, packed.layout.tobytes()
    steps = partial(_run_problem, problem, packed)
    trial = _get_trial(gradient, key, steps, packed.values)
    _warn_of_findings(problem, "kernels write to `values`", trial, "use `scratch` for temporaries")
    return any(trial)


def _warn_of_findings(component: object, what: str, trial: _Trial, hint: str) -> None:
    if trial.writes_parameters:
        warn(
            f"{type(component).__name__}: its {what}. Checkpoints do not save that array, and "
            f"workers may not share it, so resumed and replayed runs can differ; {hint}."
        )
    elif trial.mixes_lanes:
        warn(
            f"{type(component).__name__}: its kernel mixes lanes, so stepsizes are replayed one at "
            "a time, which is slower; compute each column of its arrays separately."
        )


def _get_trial(
    function: Callable, key: tuple, run_steps: Callable[..., list], parameters: np.ndarray
) -> _Trial:
    """Compare the outputs of `run_steps(parameters, lanes)` for all lanes and for each alone.

    The result is cached under `key` and the current code of `function`.
    """
    key = key, fingerprint(function)
    if key not in _TRIALS:
        lanes = np.arange(_SCALES.size)
        written = parameters.copy()
        has_failed = False
        try:
            with np.errstate(all="ignore"):
                together = run_steps(written, lanes)
                alone = [run_steps(parameters.copy(), lanes[[lane]]) for lane in lanes]
            is_independent = all(
                np.allclose(both[..., [lane]], single, rtol=1e-12, atol=0, equal_nan=True)
                for lane in lanes
                for both, single in zip(together, alone[lane], strict=False)
            )
        except Exception:
            is_independent = has_failed = True
        has_written = written.tobytes() != parameters.tobytes()
        _TRIALS[key] = _Trial(not is_independent, has_written, has_failed)
    return _TRIALS[key]


def _draw_blocks(index: int, shape: tuple[int, ...], lanes: np.ndarray) -> np.ndarray:
    """Return the values of `lanes` for trial step number `index`, of shape (*shape, n_lanes)."""
    values = np.random.default_rng(index).standard_normal((*shape, _SCALES.size)) * _SCALES
    if index == len(_STEPS) - 1:
        values[..., -1] = np.nan
    return np.ascontiguousarray(values[..., lanes])


def _run_part(
    part: HasKernel,
    function: Callable,
    buffers: KernelBuffers,
    n_workers: int,
    parameters: np.ndarray,
    lanes: np.ndarray,
) -> list[np.ndarray]:
    """Run a part's kernel as plain Python, and return the arrays that each step leaves."""
    memory = np.zeros((buffers.n_blocks, buffers.length, lanes.size))
    scratch = np.zeros(buffers.n_scratch, np.int64)
    stepsizes = _STEPSIZES[lanes]
    outputs = []
    for index, (step, delay) in enumerate(np.array(_STEPS)):
        g, x, other = _draw_blocks(index, (3, buffers.length), lanes)
        worker = np.int64(index % n_workers)
        match part:
            case Encoder():
                arguments: tuple = g, worker, step, np.int64(1), memory, scratch
            case Correction():
                arguments = g, x, other, delay, stepsizes, worker, memory
            case Optimizer():
                arguments = np.tile(stepsizes, _TILES), step, delay, g, memory, x, other
            case Schedule():
                arguments = step, np.float64(step), step
            case _:
                arguments = stepsizes[0], delay
        try:
            function(parameters, *arguments)
        except ValueError, OverflowError:
            if index < len(_STEPS) - 1:
                raise
            break  # unlike compiled code, Python cannot convert NaN to an integer
        outputs += [g, other, memory.copy()]
    return outputs


def _run_rule(
    method: Gossip, function: Callable, n_turns: int, parameters: np.ndarray, lanes: np.ndarray
) -> list[np.ndarray]:
    """Run a gossip rule as plain Python, and return the arrays that each round leaves."""
    state = _draw_blocks(0, (method.n_own, _GOSSIP_DIM), lanes)
    outputs = []
    for index, turn in enumerate([0, 1, n_turns - 1, 0, n_turns - 1, n_turns]):
        sent, mixed = _draw_blocks(index, (2, method.n_sent, _GOSSIP_DIM), lanes)
        g = _draw_blocks(index, (_GOSSIP_DIM,), lanes)
        sent = mixed if method.sends_last else sent
        turn = turn if method.sequential else turn % n_turns
        function(parameters, turn, n_turns, -_STEPSIZES[lanes], sent, mixed, state, g)
        outputs += [mixed, g, state.copy()]
    return outputs


def _run_problem(
    problem: CompiledProblem, packed: Packed, values: np.ndarray, lanes: np.ndarray
) -> list[np.ndarray]:
    """Return a stochastic gradient and an evaluation from a problem's compiled kernels."""
    kernels = problem.kernels()
    data = packed._replace(values=values)
    x = (problem.x0[:, None] + _draw_blocks(0, (problem.dim,), lanes)).astype(values.dtype)
    buffers = problem.buffers(lanes.size, values.dtype)
    gradient = np.zeros_like(x)
    full_gradient = np.zeros_like(x)
    metrics = np.full((4, lanes.size), np.nan)
    kernels.gradient(*data, x, 0, 0, 1, gradient, *buffers)
    kernels.evaluation(*data, x, metrics, full_gradient, *buffers)
    return [gradient, metrics, full_gradient]
