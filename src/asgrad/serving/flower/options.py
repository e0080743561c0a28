"""Options of the Flower worker backend."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

from asgrad._base.specs import label
from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    check_flag,
    check_integer,
    check_positive,
    short_repr,
)
from asgrad.methods.parts.encoders.base import get_local_drift, n_state_blocks
from asgrad.methods.parts.work.estimator import reject_estimator
from asgrad.problems.recorded_updates import DeltaWriter
from asgrad.problems.remote_model import Remote
from asgrad.serving.flower.evaluation import ClientEvaluation
from asgrad.serving.flower.messages import MessageCodec, RecordKeys
from asgrad.serving.flower.replies import ReplyReader, make_encode_fn
from asgrad.serving.flower.running_statistics import find_possible_variances
from asgrad.serving.flower.session import FlowerSession
from asgrad.serving.flower.sync_round import SyncRound
from asgrad.training.workers.base import RunContext, Workers
from asgrad.training.workers.timeouts import FailurePolicy, make_worker_healths

ESTIMATOR_REASON = "the ClientApp computes the jobs; use ag.Threads(), ag.Ray() or ag.Virtual()"


@dataclass(frozen=True)
class SuperNodes(Workers):
    """Use the nodes of a Flower federation as workers. Most users should call `ag.Flower` instead.

    A job is a message with the model's arrays and a configuration. The node's ClientApp trains and
    returns new arrays. The server receives x_read − x_returned, weighted by the node's example
    count divided by the mean count of all nodes that have replied. With `sync`, and no encoder or
    correction, that is the mean count of the whole round. The problem must be an
    `ag.problems.Remote`.

    A node acts as a worker while it is online. A new node takes a free worker slot, or the slot of
    its partition if its ClientApp answers queries with a "partition-id". A node finishes canceled
    jobs, and their results are discarded.

    Parameters
    ----------
    grid : flwr.serverapp.Grid
        The grid passed to the ServerApp's main function.
    n_workers : int, optional
        Number of workers. If given, it must match the problem's.
    jobs_per_node : int >= 1
        Number of workers per node. The node runs their jobs in sequence, so the next job is already
        in transit while it trains. This increases staleness.
    asks_partition : bool
        Whether to query each node for its partition before it gets jobs. False saves a round trip
        at the start, and the error that a ClientApp without a query handler logs.
    train_config : mapping
        Sent with every job. The step of the job's model is added as "server-round".
    weighted_by_key : str or None
        Name of the metric with a client's example count. None weights all clients equally.
    arrayrecord_key, configrecord_key : str
        Names of the model and configuration records, as in Flower's strategies.
    deltas : path, optional
        Folder in which to store the client updates for replay. By default they are not stored.
    most_bytes : float > 0
        Size limit of the stored updates. If it would be exceeded, none are kept.
    timeout_factor, min_timeout, first_deadline
        As in `Threads`. A job's message expires after the timeout.
    restarts : int >= 0
        Number of consecutive failures tolerated before a node gets no more jobs until it restarts.
    wait_timeout : float > 0
        Seconds to wait for nodes at the start; later ones join during the run. A stalled run waits
        equally long for a node.

    Notes
    -----
    If a client reports the metric "train-time", its job starts that many seconds before it
    finishes. Otherwise the job starts when the SuperLink has the complete message or when the node
    finishes its previous job, whichever is later.

    Grid failures shorter than 3 seconds are retried without losing jobs. A node that dies while
    sending does not block the others.
    """

    grid: Any = None
    n_workers: int | None = None
    jobs_per_node: int = 1
    asks_partition: bool = True
    train_config: Mapping[str, Any] = field(default_factory=dict)
    weighted_by_key: str | None = "num-examples"
    arrayrecord_key: str = "arrays"
    configrecord_key: str = "config"
    deltas: str | Path | None = None
    most_bytes: float = 1e9
    timeout_factor: float = 50.0
    min_timeout: float = 120.0
    first_deadline: float = 3600.0
    restarts: int = 3
    wait_timeout: float = 120.0

    def __post_init__(self) -> None:
        FailurePolicy.from_options(self)
        check_integer("SuperNodes", "jobs_per_node", self.jobs_per_node, minimum=1)
        check_flag("SuperNodes", "asks_partition", self.asks_partition)
        check_positive("SuperNodes", "wait_timeout", self.wait_timeout)
        check_positive("SuperNodes", "most_bytes", self.most_bytes)
        if not isinstance(self.train_config, Mapping):
            raise ArgumentTypeError(
                "SuperNodes: train_config must be a mapping, for instance {'lr': 0.1}, got "
                f"{short_repr(self.train_config)}."
            )

    @property
    def times_label(self) -> str:
        """Label of the worker times in the trace header."""
        return "measured:flower"

    @property
    def _keys(self) -> RecordKeys:
        """The names of the records in messages."""
        return RecordKeys(self.weighted_by_key, self.arrayrecord_key, self.configrecord_key)

    def make_evaluation(self, config: Mapping[str, Any]) -> ClientEvaluation:
        """Return a callable that evaluates a model on the nodes, sending `config` with it."""
        return ClientEvaluation(self.grid, config, self._keys, self.first_deadline)

    def open(self, context: RunContext) -> FlowerSession:
        """Wait for the nodes and return the session of the run described by `context`."""
        problem = context.problem
        state = cast("Mapping[str, Any]", context.saved_state or {})
        if not hasattr(self.grid, "push_messages"):
            raise ArgumentTypeError(
                "SuperNodes: grid must be the Grid passed to the ServerApp's main function, "
                f"got {short_repr(self.grid)}."
            )
        if not isinstance(problem, Remote):
            raise ArgumentTypeError(
                "SuperNodes: problem must be an ag.problems.Remote, because the nodes hold "
                f"the data, got {short_repr(problem)}. Use ag.problems.Remote(arrays, "
                "n_workers=10)."
            )
        healths = make_worker_healths(self, problem.n_workers)
        self._check_run(context, state)
        codec = MessageCodec(problem, self.train_config, self._keys)
        n_examples = list(state.get("n_examples", [math.nan] * problem.n_workers))
        encode, deltas = make_encode_fn(context), self._make_delta_writer(context, state)
        saved_round = state.get("round", {}), context.saved_arrays or {}
        sync_round = SyncRound(*saved_round) if context.averages_all_workers else None
        variances = (
            state["variances"] if state else find_possible_variances(problem.arrays(problem.x0))
        )
        reader = ReplyReader(
            problem, codec, context.clock, encode, n_examples, deltas, sync_round, variances
        )
        if "statistics" in state:
            reader.restore(state["statistics"])
        options = self.jobs_per_node, self.wait_timeout, self.asks_partition
        session = FlowerSession(self.grid, context, codec, reader, healths, *options)
        try:
            session.wait_for_nodes(context.clock() if context.resumed else 0.0)
        except BaseException:
            session.close()
            raise
        return session

    def _check_run(self, context: RunContext, state: Mapping[str, Any]) -> None:
        """Raise if these options do not suit the run, or differ from its checkpointed `state`."""
        n_workers, encoder = context.problem.n_workers, context.encoder
        if n_workers % self.jobs_per_node:
            raise AsgradError(
                "SuperNodes: jobs_per_node must divide the number of workers, "
                f"{n_workers}, got {self.jobs_per_node}."
            )
        reject_estimator("SuperNodes", context.work, ESTIMATOR_REASON)
        if context.work or n_state_blocks(encoder) or get_local_drift(encoder):
            raise AsgradError(
                "SuperNodes: local steps and stateful encoders must be implemented in the "
                f"ClientApp. Remove {label(context.work or encoder)} from the recipe."
            )
        for name in ("jobs_per_node", "weighted_by_key"):  # these define the objective
            current = getattr(self, name)
            if (saved := state.get(name, current)) != current:
                raise AsgradError(
                    f"SuperNodes: a resumed run must have the same {name}, {saved!r}, "
                    f"got {current!r}."
                )

    def _make_delta_writer(
        self, context: RunContext, state: Mapping[str, Any]
    ) -> DeltaWriter | None:
        """Return the writer of client updates, or None if disabled or earlier ones are missing."""
        if self.deltas is None or (context.resumed and not state.get("deltas")):
            return None
        has_updates = context.resumed and state.get("statistics", {}).get("n_mixed") != 0
        return DeltaWriter(Path(self.deltas), self.most_bytes, has_updates)
