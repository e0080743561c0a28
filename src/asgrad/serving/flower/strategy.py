"""`Flower`, the asynchronous replacement for FedAvg in a ServerApp."""

from __future__ import annotations

import signal
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import fields, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad._base.annotations import get_signature
from asgrad._base.limits import check_worker_count
from asgrad._base.system import on_ctrl_c
from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    check_callable,
    check_choice,
    check_integer,
    check_path,
    check_positive,
)
from asgrad.methods import Sync
from asgrad.methods.parts.encoders.default_feedback import without_default_feedback
from asgrad.methods.parts.work.estimator import reject_estimator
from asgrad.methods.recipes import AnyRecipe, Recipe, parse_recipe
from asgrad.problems.remote_model import DELTAS, Remote, read_initial_arrays
from asgrad.serving.flower.options import ESTIMATOR_REASON, SuperNodes
from asgrad.serving.flower.results import Evaluate, FlowerRecorder, FlowerRun, to_numpy_arrays
from asgrad.serving.flower.run_folder import FLOWER
from asgrad.serving.flower.running_statistics import find_statistics
from asgrad.serving.flower.session import LOG
from asgrad.trace import JobStatus
from asgrad.training import Checkpoints, TrainingResult, train
from asgrad.training.stopping import LIMITS, StopReason

if TYPE_CHECKING:
    from flwr.app import ArrayRecord
    from flwr.serverapp import Grid

_RESERVED = {"problem", "recipe", "stepsize", "workers", "x0", "checkpoints"}
"""Parameters of `train` that `Flower.start` sets itself."""
_SET_BY_FLOWER = {"grid", "n_workers", "train_config", "deltas"}
_OPTIONS = {option.name for option in fields(SuperNodes)} - _SET_BY_FLOWER

_NO_NODE = "it has no node; start more nodes or reduce n_workers"
_TOO_SLOW = (
    "Flower: the run ended before its first step because worker {} had not replied yet. "
    "num_rounds counts the jobs of all nodes, and fast nodes do most of them. Set steps or "
    "allow more time."
)


class Flower:
    """A strategy that trains on a Flower federation without waiting for the slowest client.

    Use it instead of FedAvg in a ServerApp's main function, with an unchanged ClientApp. A job is
    one client's local training from the model x_read that it was sent. The server treats x_read −
    x_returned as a gradient. With γ = 1, each update therefore moves the model as far as the client
    moved it, and n clients move it n times as far as their average unless the method averages them.

    This helps when clients differ in speed and local training takes longer than a message round
    trip.

    Parameters
    ----------
    recipe : Recipe, method, tuple of a method and parts, or str
        As in `ag.train`. The ClientApp controls local training, so local steps and stateful
        encoders are rejected. Stateless encoders run on the server.
    n_workers : int >= 1
        Number of nodes multiplied by `jobs_per_node`.
    stepsize : float > 0
        The server stepsize γ. For `fedasync`, the mixing weight α of an arriving model.
    **nodes
        Further options of `asgrad.serving.flower.options.SuperNodes`, such as
        weighted_by_key="num-examples", jobs_per_node=1 or timeout_factor=50. Methods that mix
        models, such as `fedasync`, weight all clients equally by default.

    Notes
    -----
    BatchNorm statistics are averaged over about the last round of replies, and a replay uses their
    final values. They are found by their names, or in a list of arrays by PyTorch's batch counter
    or by the initial values of a new layer. If the steps make another array negative that looks
    like a variance, the run is saved and raises an error. For float16 arrays, x_read is the
    rounded array that was sent.

    Each stored update includes the CRC-32 of the model that it was computed from. A replay
    therefore either reproduces the run exactly or fails at the first update that does not match.

    Arrays with infinite entries, such as attention masks, are averaged like BatchNorm statistics.
    An infinite entry stays until a client returns a finite value for it. float16 and integer arrays
    are stored at higher precision and rounded when sent. With weight decay or an encoder, integer
    arrays keep their initial values.

    In the result, `train_metrics_clientapp` has one entry per job, and `evaluate_metrics_serverapp`
    one per evaluated step. `evaluate_metrics_clientapp` holds weighted means, every 300 seconds and
    at the end. A client with zero examples has weight 0, in evaluation too.

    The trace's `assign_time` and `arrival_time` use the server's clock. `finish_time` uses the
    client's clock, corrected if it is inconsistent with the server's. `start_time` is an estimate
    unless the client reports a "train-time" metric.

    The server queries each new node for its partition, unless `asks_partition=False`. A node
    without a query handler logs one harmless error and takes any free slot. If the ClientApp
    crashes, the query is repeated at intervals that double up to one minute. Adding
    `"metrics": MetricRecord({"num-examples": n})` to the handler's reply makes the first weights
    exact. `sync` needs that only with an encoder or a correction.

    A node's slot is free immediately after a clean stop, and otherwise after a missed heartbeat (10
    to 35 seconds). A dead node's job or evaluation is given up within a minute, when Flower no
    longer lists the node. If all nodes fail before any reply succeeds, the run ends and reports the
    cause. Flower cannot cancel a job: the node finishes it, and the reply is discarded.

    Examples
    --------
    >>> import asgrad as ag
    >>> strategy = ag.Flower(ag.methods.Ringmaster(max_delay=8), n_workers=10, stepsize=1.0)
    """

    def __init__(self, recipe: AnyRecipe, n_workers: int, stepsize: float = 1.0, **nodes: Any):
        for name in nodes:
            check_choice("option of ag.Flower", name, _OPTIONS)
        parsed = parse_recipe("Flower", recipe)
        self.recipe: Recipe = replace(parsed, encoder=without_default_feedback(parsed.encoder))
        reject_estimator("Flower", self.recipe.estimator, ESTIMATOR_REASON)
        self.n_workers = check_worker_count("Flower", n_workers)
        self.stepsize = check_positive("Flower", "stepsize", stepsize)
        self.recipe.check_stepsize("Flower", self.stepsize)
        if self.recipe.largest_stepsize < np.inf:
            nodes.setdefault("weighted_by_key", None)
        self._nodes = SuperNodes(n_workers=n_workers, **nodes)

    def __repr__(self) -> str:
        return f"Flower({self.recipe.label!r}, {self.n_workers}, stepsize={self.stepsize:g})"

    @property
    def _averages(self) -> bool:
        """Whether the method combines the clients' models with weights in [0, 1] that sum to 1."""
        if self.recipe.largest_stepsize < np.inf:
            return self._nodes.weighted_by_key is None
        return self.recipe.method == Sync() and self.stepsize <= 1 and not self.recipe.correction

    def start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int | None = None,
        *,
        until_time: float | None = None,
        train_config: Mapping[str, Any] | None = None,
        evaluate_config: Mapping[str, Any] | None = None,
        evaluate_fn: Evaluate | None = None,
        folder: str | Path | None = None,
        resume: bool = False,
        **options: Any,
    ) -> FlowerRun:
        """Train until the first limit is reached.

        Parameters
        ----------
        grid : flwr.serverapp.Grid
            The grid passed to the ServerApp's main function.
        initial_arrays : ArrayRecord
            The initial model.
        num_rounds : int >= 1, optional
            Stop after num_rounds · n_workers jobs.
        until_time : float > 0, optional
            Stop after this many seconds.
        train_config : ConfigRecord or mapping, optional
            Sent with every job. The step of the job's model is added as "server-round".
        evaluate_config : ConfigRecord or mapping, optional
            Enables evaluation on the clients and is sent with the model; it may be {}. Off by
            default, because clients evaluate between jobs, which delays training.
        evaluate_fn : callable, optional
            evaluate_fn(step, arrays) returns a MetricRecord or None, as in Flower's strategies. It
            runs concurrently with training if the model has changed: by default every 10 seconds,
            or every 300 if clients also evaluate. Metrics whose names end in "loss", "accuracy" or
            "acc" become the run's metrics, and take precedence over those of the clients. Exact
            names are preferred, and top-k metrics such as "top5_acc" are not used.
        folder : path, optional
            Folder for the checkpoints, trace, client updates, final model and report. They are also
            written if the run fails, unless the process is killed. By default nothing is saved.
        resume : bool
            Resume the run in `folder`. Only the names and shapes of `initial_arrays` are then used.
        **options
            Further options of `ag.train`, such as steps, jobs, evaluate_every, seed, on_step,
            on_arrival and on_evaluation.

        Returns
        -------
        FlowerRun
            The result. After `flwr stop`, it covers the run up to that point.

        Raises
        ------
        AsgradError
            If an argument is invalid, no node connects, no update arrives, or the grid is
            unreachable.
        """
        if find_spec("flwr") is None:
            raise AsgradError(
                'Flower: the flwr package is required. Run pip install "flwr>=1.47" '
                '"safetensors>=0.8".'
            )
        _complete_train_options(options, num_rounds, self.n_workers, evaluate_config is not None)
        _check_evaluate_fn(evaluate_fn)
        if folder is not None:
            check_path("Flower", "folder", folder)
        path = None if folder is None else Path(folder).expanduser()
        if resume and path:
            arrays, buffers = _load_initial_arrays(initial_arrays, path)
        else:
            arrays, buffers = _prepare_initial_arrays(initial_arrays, self.recipe, self._averages)
        recorder = FlowerRecorder(path, resume)
        deltas = path and path / DELTAS
        nodes = replace(self._nodes, grid=grid, train_config=train_config or {}, deltas=deltas)
        on_clients = None if evaluate_config is None else nodes.make_evaluation(evaluate_config)
        evaluate = recorder.make_evaluation(evaluate_fn, on_clients)
        problem = Remote(arrays, self.n_workers, evaluate, buffer_names=buffers)
        on_open = _chain_callback(partial(recorder.on_open, problem), "on_open", options)
        on_arrival = _chain_callback(recorder.on_arrival, "on_arrival", options)
        # `train` rejects the checkpoints of an earlier run; without any, the folder can be reused.
        opened = FLOWER.open(path, overwrite=True) if path else nullcontext()
        with opened, _ignore_repeated_sigint(recorder):
            run = train(
                problem,
                self.recipe,
                self.stepsize,
                workers=nodes,
                until_time=until_time,
                checkpoints=Checkpoints(path / "checkpoints") if path else None,
                resume=resume,
                on_open=on_open,
                on_arrival=on_arrival,
                **options,
            )
            _check_progress(run)
            return recorder.result(problem, run)


def _complete_train_options(
    options: dict[str, Any], num_rounds: int | None, n_workers: int, clients_evaluate: bool
) -> None:
    """Check the `options` that `Flower.start` passes to `train`, and add Flower's defaults."""
    known = get_signature(train).parameters.keys() - _RESERVED
    if "timeout" in options:
        raise AsgradError(
            "Flower: start takes no timeout, because there are no rounds to wait for. "
            "Set job timeouts with ag.Flower(..., first_deadline=seconds, "
            "min_timeout=seconds, timeout_factor=factor)."
        )
    for name in options:
        check_choice("option of Flower.start", name, sorted(known))
    if num_rounds is not None:
        if "jobs" in options:
            raise AsgradError("Flower: pass either num_rounds or jobs, not both.")
        options["jobs"] = n_workers * check_integer("Flower", "num_rounds", num_rounds, minimum=1)
    options.setdefault("evaluate_every", 300.0 if clients_evaluate else 10.0)
    options.setdefault("max_nonfinite", None)  # a client that keeps returning NaN is dropped


def _check_evaluate_fn(evaluate: Any) -> None:
    """Raise if the user's `evaluate_fn` cannot be called with a step and the model's arrays."""
    check_callable("Flower", "evaluate_fn", evaluate)
    try:
        signature = get_signature(evaluate)
    except TypeError, ValueError:  # None, or a callable implemented in C
        return
    try:
        signature.bind(0, None)
    except TypeError:
        raise ArgumentTypeError(
            "Flower: evaluate_fn must be callable as evaluate_fn(step, arrays), got the "
            f"signature {signature}."
        ) from None


def _prepare_initial_arrays(
    initial_arrays: ArrayRecord, recipe: Recipe, averages: bool
) -> tuple[dict[str, np.ndarray], list[str]]:
    """Return the initial arrays and the names of those to exclude from optimizer steps.

    Running statistics are safe only if the method `averages` whole models. Otherwise the changes
    from several clients add up, and variances can become negative. Statistics, counters and indices
    must not be encoded or decayed like weights.
    """
    arrays = to_numpy_arrays(initial_arrays)
    is_harmless = recipe.encoder is None and recipe.optimizer.weight_decay == 0
    mixes = averages and recipe.is_direct and is_harmless
    integers = [name for name in arrays if not is_harmless and arrays[name].dtype.kind in "iub"]
    running = [] if mixes else find_statistics(arrays)
    if len({*integers, *running}) == len(arrays):
        return arrays, []
    if integers:
        LOG.warning(
            "%s and all other integer arrays keep their initial values, because %s would "
"treat them as weights",
            integers[0], recipe.label,
        )  # fmt: skip
    return arrays, integers + running


def _load_initial_arrays(
    initial_arrays: ArrayRecord, folder: Path
) -> tuple[dict[str, np.ndarray], list[str]]:
    """Return the initial arrays of the run in `folder`, and the names of the untrained ones.

    Raise an error if their shapes differ from those of `initial_arrays`.
    """
    arrays, buffers = read_initial_arrays(folder)
    given = arrays if initial_arrays is None else to_numpy_arrays(initial_arrays)
    for name in sorted(arrays.keys() | given.keys()):
        saved, current = (
            model[name].shape if name in model else "none" for model in (arrays, given)
        )
        if saved != current:
            raise AsgradError(
                f"Flower: a resumed run must have the same model, but {name!r} was saved with "
                f"shape {saved}, got {current}. Use a new folder for a different model."
            )
    return arrays, buffers


def _chain_callback(
    first: Callable[[Any], None], name: str, options: dict[str, Any]
) -> Callable[[Any], None]:
    """Return a callback that calls `first` and then the user's callback, popped from `options`."""
    second = options.pop(name, None)
    check_callable("Flower", name, second)

    def call(argument: Any) -> None:
        first(argument)
        if second:
            second(argument)

    return call


def _ignore_repeated_sigint(recorder: FlowerRecorder) -> AbstractContextManager[None]:
    """Ignore repeated SIGINTs once the run has started, so that it can shut down cleanly.

    Flower signals a stop several times. The first SIGINT ends the run, and Flower's own handler
    would then exit the process.
    """

    def handle(previous: Any, frame: FrameType | None) -> None:
        if not recorder.has_started and callable(previous):
            previous(signal.SIGINT, frame)

    return on_ctrl_c(handle)


def _check_progress(run: TrainingResult) -> None:
    """Raise an error that explains why, if the run ended without taking a step."""
    jobs, reason = run.trace.jobs, run.failures[0] if run.failures else ""
    replied = np.unique(jobs.worker[jobs.delivered & (jobs.fate != JobStatus.LOST)])
    silent = np.setdiff1d(np.arange(run.trace.n_workers), replied)
    # Some methods wait for every worker while the others keep computing.
    is_stalled = silent.size and jobs.delivered.sum() >= run.trace.n_workers
    limit = run.trace.header.stopped_by
    is_stalled = is_stalled and limit in LIMITS and limit != StopReason.STEPS
    if run.trace.n_steps == 0 and (run.status == StopReason.TOO_FEW_WORKERS or is_stalled):
        if replied.size == 0:
            raise AsgradError(
                f"Flower: no node returned an update: {reason or 'all nodes disconnected'}."
            )
        connected = {entry[0] for entry in run.trace.header.nodes}
        names = ", ".join(map(str, silent))
        if is_stalled and not reason and connected.issuperset(silent.tolist()):
            raise AsgradError(_TOO_SLOW.format(names))
        raise AsgradError(
            f"Flower: no step was taken, because the method waits for worker {names}: "
            f"{reason or _NO_NODE}."
        )
    LOG.info("%r", run)
