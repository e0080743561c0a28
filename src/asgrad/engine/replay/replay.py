"""replay: walk a trace and do its numerical work, for many stepsizes and seeds at once."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from asgrad._compat.parameters import accepts_deprecated_keywords
from asgrad._utils.progress import Progress, progress_context
from asgrad._utils.registry import label
from asgrad._utils.system import cpu_count
from asgrad.encoders.base import feedback_of, n_remembered, strays_of
from asgrad.engine.replay.batching import ReplayTask, run_batches
from asgrad.engine.replay.buffers import count_diagnostics
from asgrad.engine.replay.diagnostics import Probe, make_views
from asgrad.engine.replay.gossip_task import make_gossip_task
from asgrad.engine.replay.loop import N_CURSORS, PAUSE, STEP, KernelParameters, table_refresh_period
from asgrad.engine.replay.prepared import Prepared, as_list, prepare
from asgrad.engine.replay.result import Result
from asgrad.errors import (
    AsgradError,
    check_callable,
    check_flag,
    check_integer,
    check_type,
    check_positive,
)
from asgrad.kernels.random import Purpose, stream_key
from asgrad.problems.base import Problem
from asgrad.problems.initialization import checked_model
from asgrad.recipes import Part, Parts, RunConstants, parts_of
from asgrad.trace import Trace
from asgrad.work.base import Work, rule_of

_LANES_A_BLOCK = 32
_LARGE = 1 << 16  # numbers of a model, of which the versions in several lanes fit no cache


@accepts_deprecated_keywords
def replay(
    trace: Trace,
    problem: Problem,
    stepsizes: float | Sequence[float] | np.ndarray,
    *,
    seeds: int | Sequence[int] | None = None,
    recipe: Parts | Part | str | tuple[Any, ...] | None = None,
    x0: np.ndarray | None = None,
    evaluations: int | Sequence[int] = 100,
    dtype: str | None = None,
    threads: int | None = None,
    views: bool = False,
    probe: Probe | None = None,
    progress: Progress = None,
    stop: threading.Event | None = None,
    prepared: Prepared | None = None,
    force: bool = False,
) -> Result:
    """Compute the run that `trace` describes, on `problem`, for every stepsize and seed.

    x_{s+1} = x_s − γ d_s, d_s = Σ weight · factor(τ, γ) · correction(encoder(g)), g the gradient of
    a job at x_{read_step}. Only gradients that enter a step are computed, and those that an
    encoder which remembers has seen beside them.
    A lane's bits do not depend on what other lanes stand beside it, nor on the number of threads;
    lanes of a PyTorch module agree to rounding.

    Memory: (V + E + 4 + M + B n) · dim · lanes floats, V the most model versions that later steps
    still read, E the entries of the method's table, M the blocks that correction and optimizer
    remember, B those that an encoder remembers of each of n workers; a block more where the
    stepsize depends on the delay; plus about 200 · dim floats a thread for evaluation, and the
    problem's data.

    Parameters
    ----------
    trace : Trace
    problem : Problem
        Its n_workers must be the trace's.
    stepsizes : float or sequence of float, > 0
        γ, a lane each.
    seeds : int or sequence of int, optional
        Fix the sampled rows and the noise; a number means that seed. By default the trace's.
        Several seeds on one trace are independent runs only where the trace does not depend on its
        seed.
    recipe : Recipe, part, tuple of parts or str, optional
        What happens to stepsizes, gradients and directions: objects, or a text as on the command
        line, "koloskova:stale=drop+heavy-ball"; the method is left out, or is the trace's. By
        default the trace's own recipe; what is given replaces all of it. What a part takes from the
        run (τ_C, n, L) is what a live run has bound in its trace, else that of trace and problem.
    x0 : numpy.ndarray, optional
        float of shape (dim,); by default the problem's.
    evaluations : int >= 0, or sequence of int
        How many times the run is evaluated after x_0, at even distances of steps and at the end;
        the number of steps or more evaluates every model. 0: never, not even x_0. A sequence names
        the steps whose models x_s are evaluated: 0 first, by which a blow-up is judged, then
        rising.
    dtype : "float64" or "float32", optional
        By default the problem's own: float64, and for a PyTorch module that of its parameters.
    threads : int >= 1, optional
        By default one a processor that this process may use.
    views : bool
        Also measure how far the models that workers read were from those that their gradients were
        applied to: `Result.views`.
    probe : callable, optional
        probe(step, lanes, models, gradients) is called at every evaluation with the models of those
        `lanes` that have not diverged, and ∇f there, each of shape (dim, len(lanes)).
    progress : callable or bool, optional
        Called with the share of the work done since the last call, from any thread; they sum to 1.
        True shows a bar, on a terminal or in a notebook.
    stop : threading.Event, optional
        Once set, the replay raises `Interrupted` at the next evaluation.
    prepared : Prepared, optional
        From `numerics.prepare(trace, problem, evaluations, dtype)`, for many replays of one trace
        on one problem; evaluations and dtype are what it was made with.
    force : bool
        Compute also what takes more memory than there is; otherwise such a replay is refused.

    Returns
    -------
    Result

    Raises
    ------
    AsgradError
        If an argument is out of range, the trace does not fit the problem, or the replay is too
        large.

    Examples
    --------
    >>> import asgrad as ag
    >>> problem = ag.problems.Tridiagonal(8, n_workers=2)
    >>> trace = ag.simulate(ag.methods.Pure(), ag.times.Fixed(), n_workers=2, steps=100)
    >>> result = ag.replay(trace, problem, [0.1, 0.5])
    >>> bool(result.gradient_norm[-1, 1] < result.gradient_norm[0, 1])
    True
    """
    for name, flag in {"views": views, "force": force}.items():
        check_flag("replay", name, flag)
    if prepared is None:
        prepared = prepare(trace, problem, evaluations, dtype)
    check_type("replay", "prepared", prepared, Prepared, "numerics.prepare(trace, problem)")
    if not (prepared.trace is trace and prepared.problem is problem):
        raise AsgradError("replay: what is prepared must be of this very trace and problem.")
    parts = parts_of("replay", trace.recipe if recipe is None else recipe, trace.header).fitted(
        problem.dim, problem.shapes, problem.n_workers
    )
    if recipe is not None and parts.work is not None:
        _check_work(trace, parts.work)
    threads = resolve_threads("replay", threads)
    lanes = [check_positive("replay", "stepsize", s) for s in as_list(stepsizes)]
    parts.check_stepsize("replay", max(lanes, default=0.0))

    chosen: Any = trace.header.seed if seeds is None else seeds
    if not lanes or np.size(chosen) == 0:
        raise AsgradError("replay: give at least one stepsize and one seed.")
    seed_list = [check_integer("replay", "seed", seed, minimum=0) for seed in as_list(chosen)]

    task = _task(prepared, parts, x0, bool(views))
    task.n_lanes = len(lanes) * len(seed_list)
    check_callable("replay", "probe", probe)
    task.views, task.probe = views, probe
    if stop is not None:
        check_type("replay", "stop", stop, threading.Event, "threading.Event()")
        task.stop = stop
    share = _lanes_a_block(problem, task.n_lanes, threads)
    blocks = [
        (seed, n * len(lanes) + i, np.array(lanes[i : i + share]))
        for n, seed in enumerate(seed_list)
        for i in range(0, len(lanes), share)
    ]
    if not force:
        widest = max(part.size for *_, part in blocks)
        task.check_memory(widest + problem.lanes_beside(widest), min(threads, len(blocks)))
    with progress_context("replay", "replaying", progress) as tell:
        task.progress = tell
        done = run_batches(task, blocks, threads)
    metrics = np.concatenate([part.metrics for part in done], axis=2)
    distances = _side_by_side([part.distances for part in done])
    every = np.tile(lanes, len(seed_list))
    return Result(
        stepsizes=every,
        seeds=np.repeat(np.array(seed_list, np.int64), len(lanes)),
        status=[status for part in done for status in part.status],
        steps=prepared.plan.evaluated,
        times=prepared.times,
        gradients=prepared.gradients,
        loss=metrics[:, 0],
        gradient_norm=np.sqrt(metrics[:, 1]),
        accuracy=metrics[:, 2],
        test_loss=metrics[:, 3],
        models=np.concatenate([part.models for part in done], axis=1),
        views=make_views(distances, every, count_diagnostics(parts)) if views else None,
    )


def _lanes_a_block(problem: Problem, n_lanes: int, threads: int) -> int:
    """Return how many lanes are computed together."""
    if problem.dim >= _LARGE and not problem.gains_by_lanes:
        return 1
    return min(_LANES_A_BLOCK, -(-n_lanes // (threads if problem.gains_by_threads else 1)))


def _check_work(trace: Trace, work: Work) -> None:
    """Refuse jobs of other sizes than those of the trace, which had taken other times."""
    try:
        own = parts_of("replay", trace.recipe, trace.header).work
    except AsgradError:
        return  # it has parts that only its user knows
    n = trace.n_workers
    asked, usual = work.gradients(n), own.gradients(n) if own else np.ones(n, np.int16)
    if (asked == usual).all() or (trace.jobs.work != usual[trace.jobs.worker]).any():
        return  # a method that says itself how large jobs are leaves only η to the recipe
    said = usual.tolist() if np.ptp(usual) else usual[:1].tolist()
    raise AsgradError(
        f"replay: +{label(work)} must have n={'/'.join(map(str, said))}, as many "
        "gradients as the trace's jobs are made of; simulate a run with other jobs anew."
    )


def replayed_models(
    trace: Trace,
    problem: Problem,
    stepsize: float,
    steps: Sequence[int],
    *,
    dtype: str | None = None,
) -> Iterator[np.ndarray]:
    """Yield x_s, of shape (dim,), for each of some rising steps, as `replay` computes it.

    Nothing is evaluated. An array is valid until the next one is asked for.
    """
    parts = parts_of("replay", trace.recipe, trace.header).fitted(
        problem.dim, problem.shapes, problem.n_workers
    )
    task = _task(prepare(trace, problem, 0, dtype), parts, None)
    task.check_memory(1, 1)
    blocks = task.blocks(np.array([stepsize]))
    key = stream_key(trace.header.seed, Purpose.GRADIENT)
    go_on, calls = task.get_loop()
    cursor = np.zeros(N_CURSORS, np.int64)
    for step in steps:
        cursor[PAUSE] = step - cursor[STEP]
        with np.errstate(all="ignore"):
            go_on(calls, task.packed, key, task.plan, task.rules, blocks, cursor)
        yield task.model(blocks, step)[:, 0]


def _task(prepared: Prepared, parts: Parts, x0: np.ndarray | None, views: bool = False) -> ReplayTask:
    """Return what every block of lanes needs."""
    problem, trace = prepared.problem, prepared.trace
    if trace.header.own_models:
        return make_gossip_task(prepared, parts, resolve_x0("replay", problem, x0))
    run = make_run_constants(problem, lambda: trace.summary.tau_c, trace.header.bound)
    again = not strays_of(parts.encoder)  # a worker's own model is not kept for later
    plan, n_slots, n_entries = prepared.planned(n_remembered(parts.encoder) > 0, views, again)
    return ReplayTask(
        problem=problem,
        plan=plan,
        n_slots=n_slots,
        n_entries=n_entries,
        dtype=prepared.dtype,
        x0=resolve_x0("replay", problem, x0),
        rules=make_kernel_parameters(parts, run, problem),
        parts=parts,
        packed=prepared.packed,
    )


def _side_by_side(parts: list[np.ndarray]) -> np.ndarray:
    """Return arrays as one, joined along the last axis; one alone as it is."""
    return np.concatenate(parts, axis=-1) if len(parts) > 1 else parts[0]


def make_run_constants(
    problem: Problem, concurrency: Callable[[], int], known: Mapping[str, Any]
) -> RunConstants:
    """Return what parts may take from a run on this problem; L is computed only if it is asked for.

    `known` has what the run has bound before, among whatever else.
    """
    return RunConstants(
        known,
        concurrency=concurrency,
        n_workers=lambda: problem.n_workers,
        smoothness=lambda: problem.smoothness,
    )


def make_kernel_parameters(parts: Parts, run: Mapping[str, float], problem: Problem) -> KernelParameters:
    """Return the parameters of the kernels."""
    nothing = np.zeros(1)
    encoder, correction, schedule = parts.encoder, parts.correction, parts.schedule
    return KernelParameters(
        parts.stepsize.numbers(parts.stepsize.parameters(run)),
        encoder.numbers(encoder.parameters()) if encoder else nothing,
        correction.numbers(correction.parameters()) if correction else nothing,
        parts.optimizer.numbers(parts.optimizer.parameters()),
        schedule.numbers(schedule.parameters()) if schedule else nothing,
        encodes=parts.encoder is not None,
        corrects=parts.correction is not None,
        schedules=schedule is not None,
        weight_decay=float(parts.optimizer.weight_decay),
        decoupled=bool(parts.optimizer.decoupled),
        feedback=feedback_of(parts.encoder),
        twice=parts.encoder is not None and parts.encoder.twice,
        local_drift=strays_of(encoder),
        reach=parts.reach,
        work=rule_of(parts.work),
        refresh=table_refresh_period(problem.n_workers),
        decayed=parts.optimizer.ranges_decayed(problem.dim, problem.shapes),
    )


def resolve_threads(owner: str, threads: int | None) -> int:
    """Return the number of threads; by default one a processor."""
    if threads is None:
        return cpu_count()
    return check_integer(owner, "threads", threads, minimum=1)


def resolve_x0(owner: str, problem: Problem, x0: np.ndarray | None) -> np.ndarray:
    """Return x_0, checked; by default the problem's own."""
    if x0 is None:
        return checked_model(type(problem).__name__, problem.x0, problem.dim)
    return checked_model(owner, x0, problem.dim)
