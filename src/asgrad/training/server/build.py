"""Construction of the parameter server for a training run."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, cast

import numpy as np

from asgrad._utils.parallel import LARGE
from asgrad.engine.replay.kernel_parameters import make_kernel_parameters, make_run_constants
from asgrad.engine.replay.precompile import compile_in_background
from asgrad.engine.simulation.simulate import simulate
from asgrad.errors import AsgradError
from asgrad.kernels import is_builtin
from asgrad.methods.python_method import Method
from asgrad.methods.validation import init_method
from asgrad.times.owner_matching import pair_with_owners
from asgrad.training.server.events import compile_event_kernels
from asgrad.training.server.server import ParameterServer
from asgrad.training.server.updates import ModelUpdater
from asgrad.training.settings import TrainArguments
from asgrad.training.workers.base import Workers
from asgrad.training.workers.ray import Ray
from asgrad.training.workers.virtual import Virtual


def build_server(
    arguments: TrainArguments, settings: dict[str, Any]
) -> tuple[ParameterServer, dict[str, float]]:
    """Return a server at the initial model, and the run constants that its recipe uses.

    Run constants, such as the concurrency, are reused if the checkpoint's `settings` have them.
    """
    problem, recipe, n = arguments.problem, arguments.recipe, arguments.problem.n_workers
    method = cast(Method, recipe.method)
    with compile_in_background(problem, is_busy=False) as is_compiling:
        if is_compiling:  # only with a cold kernel cache
            compile_event_kernels()
    constants = make_run_constants(problem, partial(_find_concurrency, arguments, method), settings)
    # Resolve the constants first: that may simulate the method, which may keep state from it.
    make_kernel_parameters(recipe, constants, problem)
    method_init = init_method(method, n, arguments.seed)
    # Ray sends a large model from a copy. A user's method might assign a job and then take a step.
    is_ray = isinstance(arguments.workers, Ray)
    copies_at_submit = is_ray and problem.dim >= LARGE and is_builtin(type(method))
    updater = ModelUpdater(
        problem, recipe, method_init, None if arguments.resumes else arguments.x0,
        arguments.stepsize, arguments.dtype, constants, arguments.key,
        cast(Workers, arguments.workers), copies_at_submit,
    )  # fmt: skip
    works = recipe.work.gradients(n) if recipe.work else None
    # A plain dict, because the lazy mapping would keep x_0 alive for the entire run.
    return ParameterServer(method, method_init, n, updater, works), dict(constants)


def _find_concurrency(arguments: TrainArguments, method: Method) -> int:
    """Return the concurrency τ_C, by simulating the run if it has virtual workers and a limit.

    Otherwise return the number of initial jobs. The same applies if `simulate` rejects the run,
    for example because all workers leave, which `train` allows.
    """
    problem, recipe, limits = arguments.problem, arguments.recipe, arguments.criteria.limits
    n, seed = problem.n_workers, arguments.seed
    if isinstance(arguments.workers, Virtual) and limits:
        itemsize = np.dtype(arguments.dtype).itemsize
        times = pair_with_owners("Virtual", arguments.workers.times, problem.owner_names)
        times = times.sized(recipe.code_bytes, problem.dim, itemsize)
        options = {"n_workers": n, "seed": seed, "record": False, "force": True, **limits}
        with suppress(AsgradError):
            return int(simulate(recipe, times, **options).tau_c)
    return int(init_method(method, n, seed).workers.size)
