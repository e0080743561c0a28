# mypy: allow-untyped-defs
"""The replay loop for a problem or an estimator in plain Python: compiled or interpreted.

The compiled loop calls back into Python, and is several times faster on cheap gradients. Compiling
it takes longer than a small example does. So unless it is in the disk cache, a process interprets
its first 200,000 gradients. The two loops must therefore give the same bits, calls and errors.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import numpy as np
from numba import from_dtype
from numba.extending import is_jitted

from asgrad.engine.replay.buffers import ReplayBuffers
from asgrad.engine.replay.estimator_calls import EstimatorJobs, make_server_calls
from asgrad.engine.replay.loop import (
    ReplayCalls,
    bind_calls,
    compile_replay_loop,
    is_loop_ready,
    make_python_calls,
    replay_loop,
)
from asgrad.engine.replay.plan import Plan
from asgrad.kernels import entry_point, inlined, is_builtin
from asgrad.methods.parts.optimizers.sgd import _sgd
from asgrad.methods.parts.work.aggregator import computes_jobs
from asgrad.methods.recipes import Parts
from asgrad.problems.base import CompiledProblem, Packed, Problem
from asgrad.problems.kernel_signatures import gradient_type
from asgrad.problems.python_kernel import pack_python, python_gradient, suits_python_gradient

_MAX_INTERPRETED = 200_000  # gradients
_LONG_COMPARISON = 1_000_000  # gradients; an estimate counts every stepsize and unfinished run
_MAX_SCALAR_DIM = 512
_n_gradients = 0.0
"""The gradients of this process so far. An update that threads lose only delays the compilation."""


class _Task(Protocol):
    """The members of `ReplayTask` that determine its loop."""

    plan: Plan
    dtype: str
    parts: Parts
    packed: Packed

    @property
    def problem(self) -> Problem: ...

    @property
    def ends_unevaluated(self) -> bool: ...


def select_loop(task: _Task, calls: ReplayCalls, key: int) -> tuple[Callable, ReplayCalls]:
    """Return the result of `ReplayTask.get_loop`, given the recipe's kernels `calls`."""
    problem, dtype, gradient = task.problem, task.dtype, calls.gradient
    if not (_can_compile(task, calls) and _is_worth_compiling(task)):
        calls = make_python_calls(calls, dtype)
        return replay_loop, calls._replace(**make_hooks(task, gradient, key))
    if not isinstance(problem, CompiledProblem):
        calls = calls._replace(gradient=python_gradient)
    elif is_builtin(gradient):
        gradient = entry_point(gradient, gradient_type(from_dtype(np.dtype(dtype))))
    if calls.optimizer is _sgd and problem.dim <= _MAX_SCALAR_DIM:
        calls = calls._replace(optimizer=_scalar_sgd)
    calls = bind_calls(calls, dtype)
    return _CallbackLoop(task, make_hooks(task, gradient, key)), calls


def expect_gradients(n_gradients: float) -> None:
    """Stop interpreting if a comparison is long, so that its trials time the loop that it uses."""
    global _n_gradients
    if n_gradients > _LONG_COMPARISON:
        _n_gradients += n_gradients


def _can_compile(task: _Task, calls: ReplayCalls) -> bool:
    """Return True if the compiled loop can call all kernels, with the interpreter's results."""
    if isinstance(task.problem, CompiledProblem):
        is_suited = is_jitted(calls.gradient) and all(a.flags.c_contiguous for a in task.packed)
    else:
        is_suited = suits_python_gradient(task.problem)
    are_compiled = all(map(is_jitted, filter(None, calls._replace(gradient=None))))
    # The interpreter passes γ to a user's stepsize rule in float32, which rounds differently.
    return is_suited and are_compiled and (task.dtype == "float64" or is_builtin(calls.factor))


def _is_worth_compiling(task: _Task) -> bool:
    """Count the task's gradients; return True if there were enough, or the loop is compiled."""
    global _n_gradients
    if is_loop_ready(task.dtype):
        return True
    plan = task.plan
    last_step = -1 if task.ends_unevaluated else plan.evaluated[-1]
    _n_gradients += int(plan.work[: plan.first_row[last_step]].sum())
    return _n_gradients > _MAX_INTERPRETED


def make_hooks(
    task: _Task, gradient: Callable, key: int, take_steps: Callable | None = None
) -> dict[str, Callable]:
    """Return the fields of `ReplayCalls` that run the recipe's estimator, if it has one."""
    parts, work = task.parts, task.parts.work
    if parts.estimator is None:
        return {}
    hooks = make_server_calls(parts.estimator, task.problem, parts.correction, key)
    if computes_jobs(work) and not getattr(task.problem, "holds_updates", False):
        jobs = EstimatorJobs(work, task.problem, task.packed, parts.encoder, gradient, take_steps)
        hooks["job"] = jobs.replay_job
    return hooks


class _CallbackLoop:
    """The compiled `replay_loop` for one thread. It owns the functions whose `id` the loop gets."""

    def __init__(self, task: _Task, hooks: dict[str, Callable]):
        self._loop, self._hooks = compile_replay_loop(task.dtype), hooks
        self._data: Packed | None = None
        if not isinstance(task.problem, CompiledProblem):
            self._data, self._callback = pack_python(task.problem, task.dtype)

    def __call__(
        self, calls: ReplayCalls, data: Packed, key: int, plan: Plan, params: Any,
        buffers: ReplayBuffers, cursor: np.ndarray,
    ) -> None:  # fmt: skip
        def bind(hook: Callable) -> Callable:
            arrays = buffers.direction, buffers.gradient
            return lambda number, row, i: hook(plan, params, buffers, number, row, arrays[i])

        callbacks = {name: bind(hook) for name, hook in self._hooks.items()}
        calls = calls._replace(**{name: id(callback) for name, callback in callbacks.items()})
        self._loop(calls, self._data or data, key, plan, params, buffers, cursor)


@inlined
def _scalar_sgd(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Take SGD's step without AVX-512, after which Skylake runs Python more slowly."""
    for lane in range(x.shape[1]):
        for i in range(x.shape[0]):
            x_new[i, lane] = x[i, lane] - stepsizes[lane] * direction[i, lane]
