"""train: run a method over real workers, and record the run as a trace."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np

from asgrad._compat.parameters import accepts_deprecated_keywords
from asgrad._utils.files import require_safetensors
from asgrad.engine.replay.prepared import resolve_dtype
from asgrad.engine.replay.replay import resolve_x0
from asgrad.engine.simulation.gossip_trace import make_mixings
from asgrad.engine.simulation.header import make_header
from asgrad.engine.simulation.stall_detection import warn_of_empty_steps
from asgrad.errors import (
    AsgradError,
    check_callable,
    check_flag,
    check_type,
    check_positive,
    pluralize,
    warn_on_error,
)
from asgrad.gossip import Gossip
from asgrad.gossip.base import network_of
from asgrad.memory import SharedMemory
from asgrad.problems.base import Problem, check_problem
from asgrad.recipes import AnyRecipe, Recipe, parse_recipe
from asgrad.recipes.validation import check_pack_roundtrip
from asgrad.trace import Tables, Trace
from asgrad.training.checkpoint import (
    Checkpoints,
    CheckpointWriter,
    lock_folder,
    list_checkpoints,
    load_newest,
)
from asgrad.training.decentralized.run import NodeRun
from asgrad.training.evaluation import (
    Evaluation,
    Evaluator,
    Metrics,
    OnEvaluation,
    check_initial_evaluation,
    check_target,
    format_evaluation,
    pop_evaluations,
)
from asgrad.training.event_log import EVENT_DTYPE, LogChunk
from asgrad.training.server.loop import Facts, Live, ctrl_c_ends
from asgrad.training.server.server import ParameterServer
from asgrad.training.settings import TrainArguments
from asgrad.training.shared_memory.run import SharedRun
from asgrad.training.snapshot import Snapshot
from asgrad.training.stopping import StopCriteria, StopReason
from asgrad.training.supervisor import Watched
from asgrad.training.workers.base import Job, RunContext, Session, Workers
from asgrad.training.workers.threads import Threads

_WAY_ON = "asgrad: the run is kept in {}; go on with resume=True, as a command with --resume."


@dataclass(frozen=True, eq=False)
class TrainingResult:
    """A finished live run.

    Attributes
    ----------
    trace : Trace
        Replaying it with the same problem, stepsize and x0 gives back `model` bit for bit; where
        the run diverged, with evaluations=0: else the replay ends where that shows.
    model : numpy.ndarray
        float of shape (dim,).
    status : Ending
        What ended it: "steps", "jobs", "time", "target", "callback", "diverged", "too few workers"
        or "interrupted".
    stepsize : float
        γ.
    steps, times, loss, gradient_norm, accuracy, test_loss : numpy.ndarray
        The evaluations, each of shape (n_evaluations,), as in `replay`.
    failures : list of str
        What went wrong with jobs that were lost, at most the first hundred.
    n_refused : int
        Gradients refused because they held NaN or infinity.
    settings : dict
        What the numbers follow from, by name, as checkpoints have it.
    metrics : dict of str to numpy.ndarray
        What `on_evaluation` has returned by name, each of shape (n_evaluations,); NaN where it has
        not.
    """

    trace: Trace
    model: np.ndarray
    status: StopReason
    stepsize: float
    steps: np.ndarray
    times: np.ndarray
    loss: np.ndarray
    gradient_norm: np.ndarray
    accuracy: np.ndarray
    test_loss: np.ndarray
    failures: list[str] = field(default_factory=list)
    n_refused: int = 0
    settings: dict[str, Any] = field(default_factory=dict)
    metrics: dict[str, np.ndarray] = field(default_factory=dict)

    def __repr__(self) -> str:
        """What it is, in one line."""
        header = self.trace.header
        found = self.loss, self.gradient_norm, self.accuracy, self.test_loss
        is_known = self.steps.size and self.steps[-1] == self.trace.n_steps
        last = format_evaluation(*(values[-1] for values in found)) if is_known else ""
        return (
            f"<Training by {header.recipe} on {pluralize(header.n_workers, 'worker')}: "
            f"{pluralize(self.trace.n_steps, 'step')} in {header.end_time:.3g} s, stopped by "
            f"{self.status}{last}>"
        )


@accepts_deprecated_keywords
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
    """Run a recipe over real workers until the first limit that is reached.

    The server's step is the compiled code of `replay`. A gradient enters at most once: what arrives
    for a job that was cancelled or given up is ignored. If a worker fails, or its gradient holds
    NaN or infinity, the job is marked lost and the worker given another at the current model. If a
    worker is gone for good, methods that assign jobs to any worker give its jobs to the next one.

    Parameters
    ----------
    problem : Problem
    recipe : Recipe, method, tuple of them and parts, or str
        Objects, or a text as on the command line: "ringmaster:max_delay=8+heavy-ball". A part that
        needs the concurrency τ_C takes the number of first jobs; of `Virtual` workers that of the
        run, simulated beforehand up to its limits.
    stepsize : float > 0
        γ.
    workers : Workers or SharedMemory, optional
        Who computes; by default `Threads()`. Threads that share the model have no server, so that
        callbacks about its steps are refused.
    steps, jobs : int >= 0, optional
        Stop after so many server steps, or arrivals.
    until_time : float > 0, optional
        Seconds.
    target : float > 0, optional
        Stop once ‖∇f‖ is seen at or below this; for a problem that evaluates ∇f.
    seed : int >= 0
        Fixes the method's choices, the sampled rows and the noise; not who is how fast.
    x0, dtype
        As in `replay`.
    evaluate_every : float > 0, optional
        Seconds between evaluations, which a thread of their own does; x_0 and the last model are
        evaluated too. None: nothing is ever evaluated, and a run that diverges is noticed only by
        `max_nonfinite`.
    max_nonfinite : int >= 0
        Stop as diverged after more gradients than this with NaN or infinity.
    checkpoints : Checkpoints, optional
        Where and how often the run is saved.
    resume : bool
        Go on from the newest whole checkpoint, with the same problem and settings; the limits count
        from the run's beginning. Jobs that were under way are given out again.
    on_open : callable, optional
        Called once, before the first jobs are given out, with the session of the workers: of `Ray`
        it has `leave`, `join` and `pids`.
    on_step : callable, optional
        Called with the step's number and time after every step, from any thread, one at a time.
    on_arrival : callable, optional
        Called with every job that arrives, likewise.
    on_evaluation : callable, optional
        Called from the evaluating thread with what it has parameters for: `step`, `time`, `loss`,
        `gradient_norm`, `accuracy`, `test_loss` and `model`, of shape (dim,). The run ends if it
        returns True, see `EarlyStop`. It may return a dict of numbers instead, which are kept as
        `metrics`, in checkpoints too; there `"stop": True` ends the run. What a callback raises
        ends the run, and is raised here once the run is saved.

    Returns
    -------
    Training
        After Ctrl-C, what was done until then, with status "interrupted".

    Raises
    ------
    AsgradError
        If an argument is refused.

    Examples
    --------
    >>> import asgrad as ag
    >>> problem = ag.problems.Tridiagonal(8, n_workers=2, noise=0.01)
    >>> run = ag.train(problem, ag.methods.Pure(), 0.1, steps=200)
    >>> again = ag.replay(run.trace, problem, 0.1)
    >>> bool((again.models[:, 0] == run.model).all())
    True
    """
    check_problem("train", problem)
    said = parse_recipe("train", recipe)
    recipe = said.fitted(problem.dim, problem.shapes, problem.n_workers)
    decisions: Any = recipe.method
    workers = Threads() if workers is None else workers
    called = {"on_open": on_open, "on_step": on_step, "on_arrival": on_arrival}
    check_flag("train", "resume", resume)
    _check_kinds(workers, checkpoints, {**called, "on_evaluation": on_evaluation})
    bounds = StopCriteria.checked(steps, jobs, until_time, target, evaluate_every, max_nonfinite)
    check_target(problem, target, evaluate_every)
    recipe.check_stepsize("train", check_positive("train", "stepsize", stepsize))
    dtype = resolve_dtype(problem, dtype)
    if recipe.encoder and recipe.encoder.is_own and recipe.encoder.sends_codes:
        check_pack_roundtrip(recipe.encoder, problem.dim, dtype)
    start = resolve_x0("train", problem, x0)
    asked = TrainArguments(problem, recipe, workers, float(stepsize), start, dtype, bounds, seed)
    settings = asked.settings(saved=checkpoints is not None)
    began = "" if x0 is None else settings["x0"]
    never = evaluate_every is None or not problem.is_evaluated
    has_nodes = isinstance(decisions, Gossip) and decisions.own_models
    if isinstance(workers, SharedMemory) or has_nodes:
        kind: Any = SharedRun if isinstance(workers, SharedMemory) else NodeRun
        alone = kind(problem, recipe, workers, stepsize, start.astype(dtype), bounds, seed)
        alone.listen(**called)
        earlier = _before(checkpoints, settings | alone.bound, resume, alone.events)
        evaluator = earlier.evaluator(problem, dtype, start, resume, on_evaluation, never)
        return _without_server(alone, evaluator, earlier, checkpoints, said, began)
    earlier = _before(checkpoints, settings, resume)
    server, bound = asked.server(earlier.settings)
    earlier = earlier._replace(settings=earlier.settings | bound)
    if resume:
        server.restore(earlier.parts, earlier.state)
    run = Live(server, bounds, earlier.facts, workers.clock(earlier.facts.elapsed))
    run.on_step, run.on_arrival = on_step, on_arrival
    context = RunContext(
        problem, asked.key, dtype, seed, run.clock, run.deliver, run.wanted,
        until_time=bounds.until_time, encoder=recipe.encoder, work=recipe.work,
        next_alarm=lambda: server.next_alarm, resumed=resume,
        past=server.tables if resume else None, kept=earlier.facts.workers,
        memories=earlier.state.get("memories"), is_saved=checkpoints is not None,
        stepsize=stepsize, interrupt=run.interrupt,
    )  # fmt: skip
    with ExitStack() as opened:  # closed if the run cannot begin
        beside = not workers.is_virtual
        evaluator = earlier.evaluator(problem, dtype, start, resume, on_evaluation, never, beside)
        opened.callback(evaluator.close)
        keeper = earlier.keeper(checkpoints, server.n_steps)
        if keeper:
            opened.callback(keeper.close)
        del start, asked  # x_0 takes 8 bytes a parameter, and the run is long
        session = workers.open(context)
        opened.callback(session.close)
        if on_open:
            on_open(session)
        opened.pop_all()
    server.sends = session.sends

    def so_far(status: StopReason, end_time: float) -> TrainingResult:
        facts = {"bound": dict(bound), "start": began, **session.facts()}
        n_workers, times = server.n_workers, workers.times_label
        header = make_header(said, times, n_workers, seed, end_time, status, **facts)
        trace = Trace.of(_tables(server, decisions, n_workers), header, said)
        lost = earlier.facts.failures, earlier.facts.n_refused
        return earlier.training(trace, server.x, status, stepsize, evaluator, *lost)

    return _played(run, session, evaluator, keeper, so_far)


def _tables(server: ParameterServer, decisions: Any, n_workers: int) -> Tables:
    """Return what a run was; where it gathered gradients along a graph, with what was sent."""
    tables = server.tables()
    if not isinstance(decisions, Gossip):
        return tables
    network = network_of(decisions, n_workers)
    told = make_mixings(decisions, decisions.bound(network), network, tables.n_steps)
    return tables._replace(mixings=told)


def _check_kinds(workers: Any, checkpoints: Any, called: dict[str, Any]) -> None:
    """Refuse what is of another kind than it has to be."""
    if not isinstance(workers, SharedMemory):
        check_type("train", "workers", workers, Workers, "ag.Threads()")
    if checkpoints is not None:
        check_type("train", "checkpoints", checkpoints, Checkpoints, "ag.Checkpoints('kept')")
    for name, function in called.items():
        check_callable("train", name, function)


def _without_server(
    run: Watched,
    evaluator: Evaluator,
    earlier: _Earlier,
    checkpoints: Checkpoints | None,
    recipe: Recipe,
    began: str,
) -> TrainingResult:
    """Play a run of threads that share the model, or have one each; `began`: `Header.start`."""
    if earlier.state:
        run.restore(earlier.state, earlier.parts, earlier.facts)
    keeper = earlier.keeper(checkpoints, run.team.n_steps)
    with _way_on(keeper):
        status, end_time = run.play(evaluator, keeper)
    trace = run.trace(end_time, status)  # whose header names the parts as fitted to the problem
    header = replace(trace.header, recipe=recipe.label, start=began)
    trace = replace(trace, recipe=recipe, header=header)
    lost = run.failures + (keeper.failures if keeper else []), run.team.n_refused
    return earlier.training(trace, run.team.look()[1], status, run.stepsize, evaluator, *lost)


def _played(
    run: Live, session: Session, evaluator: Evaluator, keeper: CheckpointWriter | None,
    so_far: Callable[[StopReason, float], TrainingResult],
) -> TrainingResult:  # fmt: skip
    """Run to the end, save the run, and stop its workers; return what `checkpoint_state` makes of why and
    when it ended.

    Raises
    ------
    BaseException
        As `Live.play`, once all that is done; with a note on how to go on.
    """
    with _way_on(keeper):
        try:
            try:
                with ctrl_c_ends(run):
                    status = run.play(session, evaluator, keeper)
            finally:
                end_time = run.clock()
                try:
                    session.close()
                finally:
                    run.end(end_time)
            if evaluator.error is not None:
                raise evaluator.error
        except Exception:
            if session.rescue and run.is_whole:
                with warn_on_error("train: what was done could not be written"):
                    session.rescue(so_far(StopReason.INTERRUPTED, end_time))
            raise
    warn_of_empty_steps(run.server.method, run.server.n_steps, run.facts.n_arrived)
    return so_far(StopReason.DIVERGED if evaluator.has_diverged() else status, end_time)


@contextmanager
def _way_on(keeper: CheckpointWriter | None) -> Iterator[None]:
    """Add to what ends a run that is kept how to go on with it."""
    try:
        yield
    except BaseException as error:  # Ctrl-C twice, too
        if keeper is not None:
            error.add_note(_WAY_ON.format(keeper.folder))
        raise
    finally:
        if keeper is not None:
            keeper.release()


class _Earlier(NamedTuple):
    """What was before this part of a run, and the settings of all of it."""

    settings: dict[str, Any]
    facts: Facts
    done: list[Evaluation]
    metrics: Metrics
    digests: dict[str, str]
    segments: list[list[Any]]
    state: dict[str, np.ndarray]
    parts: list[LogChunk]

    def evaluator(
        self, problem: Problem, dtype: str, x0: np.ndarray, resume: bool, tell: OnEvaluation | None,
        never: bool, beside: bool = True,
    ) -> Evaluator:  # fmt: skip
        """Return what evaluates the run's models; x_0 too, if a run that goes on never came to it.

        Raises
        ------
        AsgradError
            If the problem is not the one with which the run began.
        """
        check_initial_evaluation(problem, dtype, x0, self.done)
        evaluator = Evaluator(problem, dtype, self.done, tell, disabled=never, background=beside)
        evaluator.metrics = self.metrics
        if resume and not self.done:
            evaluator.submit(0, 0.0, Snapshot({"models": [x0.astype(dtype).reshape(-1, 1)]}, {}, []))
        return evaluator

    def training(
        self, trace: Trace, x: np.ndarray, status: StopReason, stepsize: float, evaluator: Evaluator,
        failures: list[str], n_refused: int,
    ) -> TrainingResult:  # fmt: skip
        """Return the run that has ended at `x`, of shape (dim, 1)."""
        return TrainingResult(
            trace=trace,
            model=x[:, 0].copy(),
            status=status,
            stepsize=stepsize,
            failures=failures,
            n_refused=n_refused,
            settings=self.settings,
            metrics=evaluator.metric_columns(),
            **evaluator.columns(),
        )

    def keeper(self, checkpoints: Checkpoints | None, step: int) -> CheckpointWriter | None:
        """Return what writes the next checkpoints, from this step on."""
        if checkpoints is None:
            return None
        return CheckpointWriter(checkpoints, self.settings, step, self.digests, self.segments)


def _before(
    checkpoints: Checkpoints | None,
    settings: dict[str, Any],
    resume: bool,
    events: np.dtype = EVENT_DTYPE,
) -> _Earlier:
    """Return what was before this part of the run, whose journal holds such events."""
    if checkpoints is not None:
        require_safetensors()
        with lock_folder(checkpoints.folder):  # what is half written would be taken for damaged
            pass
    if not resume:
        if checkpoints is not None and list_checkpoints(checkpoints.folder):
            raise AsgradError(
                f"train: {checkpoints.folder} holds the checkpoints of another run; resume it, or "
                "choose another folder."
            )
        return _Earlier(settings, Facts(0.0, 0, 0, []), [], {}, {}, [], {}, [])
    if checkpoints is None:
        raise AsgradError("train: to resume, say from which checkpoints: Checkpoints(folder).")
    state, parts, head = load_newest(checkpoints.folder, settings, events)
    facts = head["facts"]
    measured = pop_evaluations(state)
    digests = facts.pop("digests")
    settings = head["settings"] | settings
    return _Earlier(settings, Facts(**facts), *measured, digests, head["journal"], state, parts)
