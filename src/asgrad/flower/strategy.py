"""A recipe inside a ServerApp's main, where FedAvg would stand."""

from __future__ import annotations

import inspect
import signal
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import fields, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._compat.parameters import accepts_deprecated_keywords
from asgrad._utils.files import write_error
from asgrad._utils.system import on_ctrl_c
from asgrad.errors import (
    AsgradError,
    ArgumentTypeError,
    check_callable,
    check_choice,
    check_integer,
    check_path,
    check_positive,
)
from asgrad.flower.options import SuperNodes
from asgrad.flower.results import FlowerRun, FlowerRecorder, to_numpy_arrays
from asgrad.flower.session import LOG
from asgrad.methods import Sync
from asgrad.problems.remote import DELTAS, Remote, read_start
from asgrad.recipes import Recipe, parse_recipe
from asgrad.trace import JobStatus
from asgrad.training import Checkpoints, TrainingResult, train
from asgrad.training.stopping import StopReason

_OWN = {"problem", "recipe", "stepsize", "workers", "x0", "checkpoints"}
"""Of what `train` takes, what is said in another way here."""
_STATISTICS = ("running_mean", "running_var", "moving_mean", "moving_variance")
_ANY_NUMBER = 2**62
"""Of NaN: a client that returns nothing else gets no more jobs, and the others go on."""
_OPTIONS = {one.name for one in fields(SuperNodes)} - {
    "grid",
    "n_workers",
    "train_config",
    "deltas",
}

_NO_NODE = "no node is there for it; start more of them, or take a smaller n_workers"
_TOO_SLOW = (
    "Flower: the run was over before its first step, and before worker {} had delivered anything; "
    "num_rounds counts the jobs of all, of which fast nodes do most: give steps, or more time."
)


@accepts_deprecated_keywords
class Flower:
    """A recipe that trains on a Flower federation, without rounds: nobody waits for the slowest.

    To be started in a ServerApp's main, in the place of FedAvg, over the ClientApp as it is. A job
    is a client's local training from the model x_read that it was sent; what it delivers is
    x_read − x_returned, which takes the place of a gradient. So with γ = 1 the server moves by what
    a client has moved; n clients move it n times as far as their average, unless the method takes
    their mean.

    It pays where clients are of unequal speed and train for longer than a message takes on its way.

    Parameters
    ----------
    recipe : Recipe, method, tuple of them and parts, or str
        As `ag.train` takes it. What happens at the worker is the ClientApp's business: recipes with
        local steps of their own, or encoders that remember, are refused; others encode here.
    n_workers : int >= 1
        How many nodes take part, times `jobs_per_node`.
    stepsize : float > 0
        γ; for `fedasync` the weight α of a model that arrives.
    nodes
        Further options of `asgrad.training.workers.SuperNodes`, such as weighted_by_key="num-examples",
        jobs_per_node=1 or timeout_factor=50. Where models are mixed, as in `fedasync`, all weigh alike
        unless told otherwise.

    Examples
    --------
    >>> import asgrad as ag
    >>> strategy = ag.Flower(ag.methods.Ringmaster(max_delay=8), n_workers=10, stepsize=1.0)
    """

    def __init__(
        self,
        recipe: Any,
        n_workers: int,
        stepsize: float = 1.0,
        **nodes: Any,
    ):
        for name in nodes:
            check_choice("option of ag.Flower", name, _OPTIONS)
        self.recipe: Recipe = parse_recipe("Flower", recipe)
        self.n_workers = check_integer("Flower", "n_workers", n_workers, minimum=1)
        self.stepsize = check_positive("Flower", "stepsize", stepsize)
        self.recipe.check_stepsize("Flower", self.stepsize)
        if self.recipe.largest_stepsize < np.inf:
            nodes.setdefault("weighted_by_key", None)
        self._nodes = SuperNodes(n_workers=n_workers, **nodes)

    def __repr__(self) -> str:
        return f"Flower({self.recipe.label!r}, {self.n_workers}, stepsize={self.stepsize:g})"

    @accepts_deprecated_keywords
    def start(
        self,
        grid: Any,
        initial_arrays: Any,
        num_rounds: int | None = None,
        *,
        until_time: float | None = None,
        train_config: Mapping[str, Any] | None = None,
        evaluate_config: Mapping[str, Any] | None = None,
        evaluate_fn: Callable[[int, Any], Any] | None = None,
        folder: str | Path | None = None,
        resume: bool = False,
        **options: Any,
    ) -> FlowerRun:
        """Train until the first limit that is reached; return when the run has ended.

        Parameters
        ----------
        grid : flwr.serverapp.Grid
        initial_arrays : ArrayRecord
        num_rounds : int >= 1, optional
            Stop after as many jobs as so many rounds of all workers have.
        until_time : float > 0, optional
            Seconds after which to stop.
        train_config : ConfigRecord or mapping, optional
            Sent with every job; "server-round" is added, the step whose model the job reads.
        evaluate_config : ConfigRecord or mapping, optional
            Sent with a model that clients are to evaluate; {} if there is nothing to say. By
            default they are not asked: a client evaluates between two jobs, which takes its time.
        evaluate_fn : callable, optional
            evaluate_fn(step, arrays) → MetricRecord or None, as for Flower's strategies; called
            beside the training, by default every 10 seconds if there is a new model, or every 300
            if clients are asked too. Its metrics whose names end in "loss" and "accuracy" or "acc"
            are the run's, or else the clients'.
        folder : path, optional
            Where the run is written: checkpoints, trace, what clients delivered, the last model
            and a page. By default nowhere.
        resume : bool
            Go on with the run that stands there, from its model: of `initial_arrays` only names and
            shapes count.
        options
            Further options of `ag.train`: steps, jobs, evaluate_every, seed, on_step, on_arrival,
            on_evaluation, ...

        Returns
        -------
        FlowerRun
            After `flwr stop`, what was done until then.

        Raises
        ------
        AsgradError
            If an argument is refused, no node comes, none delivers anything, or the grid is gone.
        """
        if find_spec("flwr") is None:
            raise AsgradError(
                "training on a federation needs Flower: pip install 'asgrad[flower]'."
            )
        known = inspect.signature(train).parameters.keys() - _OWN
        if "timeout" in options:
            raise AsgradError(
                "Flower: start takes no timeout, since no round waits; a job is given up by "
                "ag.Flower(..., first_deadline=seconds, min_timeout=seconds, timeout_factor=factor)."
            )
        for name in options:
            check_choice("option of Flower.start", name, sorted(known))
        _check_evaluation(evaluate_fn)
        if num_rounds is not None and "jobs" in options:
            raise AsgradError("Flower: give num_rounds or jobs, not both.")
        if num_rounds is not None:
            rounds = check_integer("Flower", "num_rounds", num_rounds, minimum=1)
            options["jobs"] = rounds * self.n_workers
        options.setdefault("evaluate_every", 10.0 if evaluate_config is None else 300.0)
        options.setdefault("max_nonfinite", _ANY_NUMBER)
        if folder is not None:
            check_path("Flower", "folder", folder)
        place = None if folder is None else Path(folder).expanduser()
        if resume and place:
            arrays, beside = _gone_on_with(initial_arrays, place)
        else:
            arrays, beside = _begun_with(initial_arrays, self.recipe, self.stepsize)
        if place:
            try:  # before anybody waits for nodes
                place.mkdir(parents=True, exist_ok=True)
            except OSError as error:
                raise write_error(f"run {place}", error) from error
        recorder = FlowerRecorder(place, resume)
        nodes = replace(
            self._nodes,
            grid=grid,
            train_config=train_config or {},
            deltas=place and place / DELTAS,
        )
        on_clients = None if evaluate_config is None else nodes.evaluation(evaluate_config)
        evaluate = recorder.evaluation(evaluate_fn, on_clients)
        problem = Remote(arrays, self.n_workers, evaluate, beside=beside)
        on_open = _then(partial(recorder.on_open, problem), "on_open", options)
        on_arrival = _then(recorder.on_arrival, "on_arrival", options)
        with _stopped_once(recorder):
            run = train(
                problem,
                self.recipe,
                self.stepsize,
                workers=nodes,
                until_time=until_time,
                checkpoints=Checkpoints(place / "checkpoints") if place else None,
                resume=resume,
                on_open=on_open,
                on_arrival=on_arrival,
                **options,
            )
            _check_done(run)
            return recorder.result(problem, run)


def _check_evaluation(evaluate: Any) -> None:
    """Refuse what cannot be called with a step and arrays, before nodes are awaited."""
    check_callable("Flower", "evaluate_fn", evaluate)
    try:
        signature = inspect.signature(evaluate)
    except (TypeError, ValueError):  # there is none, or it is written in another language
        return
    try:
        signature.bind(0, None)
    except TypeError:
        raise ArgumentTypeError(
            f"Flower: evaluate_fn is called as evaluate_fn(step, arrays), got one of {signature}."
        ) from None


def _begun_with(
    initial_arrays: Any, recipe: Recipe, stepsize: float
) -> tuple[dict[str, np.ndarray], list[str]]:
    """Return the arrays of the start, and those which steps would harm.

    Running statistics bear only means of models: changes from several clients add up, and variances
    fall below 0. Counters and indices do not bear what is meant for weights.
    """
    arrays = to_numpy_arrays(initial_arrays)
    is_harmless = recipe.encoder is None and recipe.optimizer.weight_decay == 0
    averages = recipe.largest_stepsize < np.inf or (recipe.method == Sync() and stepsize <= 1)
    mixes = averages and recipe.is_direct
    whole = [name for name in arrays if not is_harmless and arrays[name].dtype.kind in "iub"]
    running = [name for name in arrays if not mixes and name.endswith(_STATISTICS)]
    if len({*whole, *running}) == len(arrays):
        return arrays, []
    if whole:
        LOG.warning(
            "%s, like all arrays of whole numbers, stays as it is: %s would take it for weights",
            whole[0], recipe.label,
        )  # fmt: skip
    return arrays, whole + running


def _gone_on_with(initial_arrays: Any, folder: Path) -> tuple[dict[str, np.ndarray], list[str]]:
    """Return the same of the run in a folder; refuse arrays of another model."""
    arrays, beside = read_start(folder)
    given = arrays if initial_arrays is None else to_numpy_arrays(initial_arrays)
    for name in sorted(arrays.keys() | given.keys()):
        then, now = (each[name].shape if name in each else "none" for each in (arrays, given))
        if then != now:
            raise AsgradError(
                f"Flower: a resumed run must have the same model, of whose {name!r} the shape is "
                f"{then}, got {now}; for another model choose another folder."
            )
    return arrays, beside


def _then(own: Callable[[Any], None], name: str, options: dict[str, Any]) -> Callable[[Any], None]:
    """Return a callback that does what is ours, and then what the user's of that name does."""
    other = options.pop(name, None)
    check_callable("Flower", name, other)

    def call(told: Any) -> None:
        own(told)
        if other:
            other(told)

    return call


def _stopped_once(recorder: FlowerRecorder) -> AbstractContextManager[None]:
    """Let a run that is stopped come to its end, however often Flower says that it is.

    The first SIGINT ends the run (`ctrl_c_ends`); Flower's own handler would end the process.
    """

    def again(before: Any, frame: Any) -> None:
        if not recorder.has_started and callable(before):
            before(signal.SIGINT, frame)

    return on_ctrl_c(again)


def _check_done(run: TrainingResult) -> None:
    """Refuse to return a run in which nothing was done, and say why."""
    jobs, why = run.trace.jobs, run.failures[0] if run.failures else ""
    heard = np.unique(jobs.worker[jobs.delivered & (jobs.fate != JobStatus.LOST)])
    silent = np.setdiff1d(np.arange(run.trace.n_workers), heard)
    # Some methods wait for all, and have the others go on meanwhile.
    in_vain = silent.size and jobs.delivered.sum() >= run.trace.n_workers
    in_vain = in_vain and run.status in (StopReason.JOBS, StopReason.TIME)
    if run.trace.n_steps == 0 and (run.status == StopReason.TOO_FEW_WORKERS or in_vain):
        if heard.size == 0:
            raise AsgradError(f"Flower: no node delivers anything: {why or 'all nodes have gone'}.")
        came = {place[0] for place in run.trace.header.nodes}
        who = ", ".join(map(str, silent))
        if in_vain and not why and came.issuperset(silent.tolist()):
            raise AsgradError(_TOO_SLOW.format(who))
        raise AsgradError(
            "Flower: no step was taken, since the method waits for worker "
            f"{who}: {why or _NO_NODE}."
        )
    LOG.info("%r", run)
