"""The `train` function, which runs a method on workers and records its trace."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, closing

import numpy as np

from asgrad._compat.parameters import renamed_keywords
from asgrad._utils.limits import check_backend_size
from asgrad.engine.replay.preparation import resolve_dtype
from asgrad.errors import check_callable, check_flag, check_positive, check_type, warn
from asgrad.gossip import Gossip
from asgrad.memory import SharedMemory
from asgrad.problems.base import Problem
from asgrad.problems.initialization import validate_model
from asgrad.problems.validation import check_problem
from asgrad.recipes import AnyRecipe, parse_recipe
from asgrad.recipes.deprecated import accepts_recipe_parts
from asgrad.recipes.kernel_validation import check_pack_roundtrip
from asgrad.trace import Trace
from asgrad.training.checkpoint import Checkpoints, CheckpointWriter
from asgrad.training.decentralized.runtime import DecentralizedRuntime
from asgrad.training.evaluation import Evaluator, check_initial_evaluation, check_target
from asgrad.training.evaluation_callback import OnEvaluation
from asgrad.training.missing_workers import format_workers
from asgrad.training.result import TrainingResult
from asgrad.training.resume import SavedRun, load_saved_run
from asgrad.training.runtime import Runtime
from asgrad.training.server.runtime import ServerRuntime
from asgrad.training.settings import TrainArguments
from asgrad.training.shared_memory.runtime import SharedMemoryRuntime
from asgrad.training.snapshot import Snapshot
from asgrad.training.stopping import StopCriteria, StopReason
from asgrad.training.supervisor import Supervisor
from asgrad.training.workers.base import Job, Session, Workers
from asgrad.training.workers.threads import Threads

_RESUME_NOTE = "asgrad: the run is saved in {}. Continue it with resume=True (--resume)."


@accepts_recipe_parts
@renamed_keywords(engine="workers", max_refused="max_nonfinite", method="recipe")
def train(
    problem: Problem,
    recipe: AnyRecipe,
    stepsize: float,
    *,
    workers: Workers | SharedMemory | None = None,
    steps: int | None = None,
    jobs: int | None = None,
    until_time: float | None = None,
    target: float | None = None,
    seed: int = 0,
    x0: np.ndarray | None = None,
    dtype: str | None = None,
    evaluate_every: float | None = 1.0,
    max_nonfinite: int = 10,
    checkpoints: Checkpoints | None = None,
    resume: bool = False,
    on_open: Callable[[Session], None] | None = None,
    on_step: Callable[[int, float], None] | None = None,
    on_arrival: Callable[[Job], None] | None = None,
    on_evaluation: OnEvaluation | None = None,
) -> TrainingResult:
    """Train a model on parallel workers until the first limit is reached.

    Steps use the same compiled code as `replay`. A gradient is used at most once, and results of
    cancelled or abandoned jobs are ignored. If a job fails or its gradient contains NaN or
    infinity, it is marked as lost and the worker gets a new job at the current model. If a worker
    fails permanently, methods that can use any worker pass its jobs to the next one.

    Parameters
    ----------
    problem : Problem
        The objective and its data, split over `problem.n_workers` workers.
    recipe : Recipe, method, tuple or str
        The method and its parts, as objects or as a string such as
        "ringmaster:max_delay=8+heavy-ball". Parts that need the concurrency τ_C use the number of
        initial jobs. With `Virtual` workers they use the τ_C of a simulation of the entire run.
    stepsize : float > 0
        Stepsize (learning rate) γ.
    workers : Workers or SharedMemory, default Threads()
        Where gradients are computed. `SharedMemory` has no server, so it does not support
        `on_open`, `on_step` or `on_arrival`.
    steps, jobs : int >= 0, optional
        Stop after this many steps, or arrived gradients.
    until_time : float > 0, optional
        Stop after this many seconds.
    target : float > 0, optional
        Stop when an evaluation finds ‖∇f‖ <= target. The problem must evaluate ∇f.
    seed : int >= 0, default 0
        Seed of the method's choices, the sampled batches and the noise. It does not fix the timing
        of real workers.
    x0 : numpy.ndarray of shape (dim,), optional
        Initial model, by default the problem's.
    dtype : {"float32", "float64"}, optional
        Floating-point type of the model, by default the problem's.
    evaluate_every : float > 0 or None, default 1.0
        Seconds between evaluations, which run in a background thread. The initial and final models
        are also evaluated. None disables evaluation; only `max_nonfinite` then detects divergence.
    max_nonfinite : int >= 0, default 10
        Stop as diverged once more than this many gradients have contained NaN or infinity.
    checkpoints : Checkpoints, optional
        Where and how often to save the run.
    resume : bool, default False
        Continue from the newest intact checkpoint, which must have the same problem and settings.
        Limits count from the start of the original run. Jobs in flight are dispatched again.
    on_open : callable, optional
        Called once with the workers' session, before the first jobs are dispatched. The session of
        `Ray` offers `leave`, `join` and `pids`.
    on_step : callable, optional
        Called with the step number and the time after every step. Calls may come from any thread
        but never overlap.
    on_arrival : callable, optional
        Called with every job that arrives, under the same rules.
    on_evaluation : callable, optional
        Called in the evaluation thread with the arguments that it names: `step`, `time`, `loss`,
        `gradient_norm`, `accuracy`, `test_loss` and `model` (of shape (dim,)). It may return True
        to stop the run, as `EarlyStop` does. It may instead return a dict of numbers, which are
        recorded in `metrics` and in checkpoints; the entry `"stop": True` then stops the run.

    Returns
    -------
    TrainingResult
        The final model, the trace and the evaluations. After Ctrl-C, its status is "interrupted".

    Raises
    ------
    AsgradError
        If an argument is invalid. An exception from a callback is raised after the run is saved.

    Warns
    -----
    AsgradWarning
        If the run ends without the data of some workers; see `TrainingResult.missing_workers`.

    Examples
    --------
    >>> import asgrad as ag
    >>> problem = ag.problems.Tridiagonal(8, n_workers=2, noise=0.01)
    >>> run = ag.train(problem, ag.methods.Pure(), 0.1, steps=200)
    >>> replayed = ag.replay(run.trace, problem, 0.1)
    >>> bool((replayed.models[:, 0] == run.model).all())
    True
    """
    check_problem("train", problem)
    requested = parse_recipe("train", recipe)
    recipe = requested.fitted(problem.dim, problem.shapes, problem.n_workers)
    workers = Threads() if workers is None else workers
    check_flag("train", "resume", resume)
    _check_types(
        workers, checkpoints, on_open=on_open, on_step=on_step, on_arrival=on_arrival,
        on_evaluation=on_evaluation,
    )  # fmt: skip
    check_backend_size(type(workers).__name__, problem.n_workers)
    criteria = StopCriteria.checked(steps, jobs, until_time, target, evaluate_every, max_nonfinite)
    check_target(problem, target, evaluate_every)
    recipe.check_stepsize("train", check_positive("train", "stepsize", stepsize))
    dtype = resolve_dtype(problem, dtype)
    if recipe.encoder and recipe.encoder.is_user_defined and recipe.encoder.sends_codes:
        check_pack_roundtrip(recipe.encoder, problem.dim, dtype)
    arguments = TrainArguments(
        problem, requested, recipe, workers, float(stepsize), _resolve_x0(problem, x0, dtype),
        dtype, criteria, seed, checkpoints is not None, on_open, on_step, on_arrival,
        resumes=resume,
    )  # fmt: skip
    settings = arguments.settings()
    arguments = arguments._replace(x0_hash="" if x0 is None else settings["x0"])

    runtime = _select_runtime(arguments)(arguments)
    saved = load_saved_run(
        checkpoints, settings | runtime.constants, resume, runtime.event_dtype, recipe.method
    )
    runtime.restore(saved)
    settings = saved.settings | runtime.constants
    with closing(runtime):
        with ExitStack() as on_failure:
            evaluator = _make_evaluator(arguments, saved, on_evaluation)
            on_failure.callback(evaluator.close)
            writer = None
            if checkpoints is not None:
                writer = CheckpointWriter(
                    checkpoints, settings, runtime.n_steps, saved.digests, saved.segments
                )
                on_failure.callback(writer.close)
            del arguments  # free x_0 for the long run
            supervisor = Supervisor(runtime, criteria, evaluator, writer, saved.progress)
            runtime.open(supervisor)
            on_failure.pop_all()
        return _run(supervisor, stepsize, settings)


def _resolve_x0(problem: Problem, x0: np.ndarray | None, dtype: str) -> np.ndarray:
    """Return the validated initial model, without a copy if it has the run's `dtype`."""
    if x0 is None:
        return validate_model(type(problem).__name__, problem.x0, problem.dim, dtype)
    return validate_model("train", x0, problem.dim, dtype)


def _check_types(workers: object, checkpoints: object, **callbacks: object) -> None:
    """Raise if the workers, the checkpoints or a callback have the wrong type."""
    if not isinstance(workers, SharedMemory):
        check_type("train", "workers", workers, Workers, "ag.Threads()")
    if checkpoints is not None:
        check_type("train", "checkpoints", checkpoints, Checkpoints, "ag.Checkpoints('folder')")
    for name, callback in callbacks.items():
        check_callable("train", name, callback)


def _select_runtime(arguments: TrainArguments) -> Callable[[TrainArguments], Runtime]:
    """Return the class that executes the run: with a server, in shared memory or decentralized."""
    if isinstance(arguments.workers, SharedMemory):
        return SharedMemoryRuntime
    method = arguments.recipe.method
    has_local_models = isinstance(method, Gossip) and method.own_models
    return DecentralizedRuntime if has_local_models else ServerRuntime


def _make_evaluator(
    arguments: TrainArguments, saved: SavedRun, callback: OnEvaluation | None
) -> Evaluator:
    """Return an evaluator that continues the saved history, after checking the problem matches."""
    problem, dtype, workers = arguments.problem, arguments.dtype, arguments.workers
    check_initial_evaluation(problem, dtype, arguments.x0, saved.evaluations)
    disabled = arguments.criteria.evaluate_every == np.inf or not problem.is_evaluated
    background = isinstance(workers, SharedMemory) or not workers.is_virtual
    evaluator = Evaluator(problem, dtype, saved.evaluations, callback, disabled, background)
    evaluator.metrics = saved.metrics
    if saved.arrays and not saved.evaluations and not disabled:  # the saved run never evaluated x_0
        x0 = arguments.x0.astype(dtype).reshape(-1, 1)
        evaluator.submit(0, 0.0, Snapshot({"models": [x0]}, {}, []))
    return evaluator


def _run(supervisor: Supervisor, stepsize: float, settings: dict[str, object]) -> TrainingResult:
    """Run the supervisor, and attach resume instructions to any exception of a saved run."""
    runtime, evaluator, writer = supervisor.runtime, supervisor.evaluator, supervisor.writer

    def make_result(trace: Trace, x: np.ndarray, status: StopReason) -> TrainingResult:
        return TrainingResult(
            trace, x[:, 0].copy(), status, stepsize, **evaluator.columns(),
            failures=runtime.failures + (writer.failures if writer else []),
            n_nonfinite=runtime.n_nonfinite, settings=settings, metrics=evaluator.metric_columns(),
        )  # fmt: skip

    try:
        status = supervisor.run()
    except BaseException as error:  # including a second Ctrl-C
        if writer:
            error.add_note(_RESUME_NOTE.format(writer.folder))
        if isinstance(error, Exception):
            runtime.rescue(make_result)
        raise
    finally:
        if writer:
            writer.release()
    result = make_result(*runtime.result(status), status)
    _warn_of_missing_data(result)
    return result


def _warn_of_missing_data(result: TrainingResult) -> None:
    """Warn if the run ended without some workers, or because of them."""
    cause = f" Last failure: {result.failures[-1]}" if result.failures else ""
    if result.status == StopReason.DIVERGED:
        return  # the model is unusable in any case
    if result.missing_workers:
        warn(
            f"train: the run ended without the data of {format_workers(result.missing_workers)} "
            f"(offline or too slow), so the model may be biased.{cause}"
        )
    elif result.status == StopReason.TOO_FEW_WORKERS:
        warn(f"train: the run ended early, because too few workers remained.{cause}")
