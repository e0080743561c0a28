"""Workers that are nodes of a Flower federation, each with data of its own."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from asgrad._compat.members import has_deprecated_members
from asgrad._compat.parameters import accepts_deprecated_keywords
from asgrad._utils.registry import label
from asgrad.encoders.base import n_remembered, strays_of
from asgrad.errors import AsgradError, ArgumentTypeError, check_flag, check_integer, check_positive, short_repr
from asgrad.flower.evaluation import ClientEvaluation
from asgrad.flower.messages import RecordKeys, MessageCodec
from asgrad.flower.replies import ReplyReader, make_encode_fn
from asgrad.flower.session import FlowerSession
from asgrad.problems.deltas import DeltaWriter
from asgrad.problems.remote import Remote
from asgrad.training.workers.base import FailurePolicy, WorkerHealth, RunContext, Workers


@has_deprecated_members
@accepts_deprecated_keywords
@dataclass(frozen=True)
class SuperNodes(Workers):
    """Workers that are nodes of a Flower federation; `ag.Flower` is the short way to them.

    A job is a message with the model's arrays and a configuration; the node's ClientApp trains on
    them and returns its own. What is delivered is x_read − x_returned, weighed by the node's
    examples over the mean of all that have delivered. The problem is an `ag.problems.Remote`.

    A node is a worker as long as it is there; one that comes takes a free worker's place, that of
    its partition if its ClientApp answers queries with a "partition-id". A job begins when Flower
    has its message, or as many seconds before its end as the client says among its metrics, as
    "train-time". What is called off is computed to its end, and thrown away.

    Parameters
    ----------
    grid : flwr.serverapp.Grid
        What a ServerApp's main is given.
    n_workers : int, optional
        If given, must be the problem's.
    jobs_per_node : int >= 1
        So many workers are one node, which has their jobs one after the other: while it is at one
        the next is on its way already, at the price of delay.
    asks_partition : bool
        Whether each node is asked for its partition before it gets jobs. A ClientApp that knows no
        queries logs an error then; with False it is spared that, and a round trip at the start.
    train_config : mapping
        Sent with every job, with "server-round", the step whose model it reads.
    weighted_by_key : str, optional
        The metric that says how many examples a client has; None weighs all alike.
    arrayrecord_key, configrecord_key : str
        As in Flower's strategies.
    deltas : path, optional
        Where what is delivered is kept, so that the run can be replayed; by default nowhere.
    most_bytes : float > 0
        Of that; once there would be more, nothing is kept.
    timeout_factor, min_timeout, first_deadline
        As for `Threads`; a job's message is valid for so long.
    restarts : int >= 0
        How often in a row a node may fail before it gets no more jobs, until it is started anew.
    wait_timeout : float > 0
        Seconds to wait for nodes at the start; those that come later join then. A run in which
        nobody works any more waits as long for one.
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
        FailurePolicy.of(self)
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
        """What the trace says of how long jobs took."""
        return "measured:flower"

    @property
    def _keys(self) -> RecordKeys:
        """By which names things stand in messages."""
        return RecordKeys(self.weighted_by_key, self.arrayrecord_key, self.configrecord_key)

    def evaluation(self, config: Mapping[str, Any]) -> ClientEvaluation:
        """Return what has the nodes evaluate a model."""
        return ClientEvaluation(self.grid, config, self._keys, self.first_deadline)

    def open(self, context: RunContext) -> FlowerSession:
        """Wait for the nodes."""
        problem, limits = context.problem, FailurePolicy.of(self)
        if not hasattr(self.grid, "push_messages"):
            raise ArgumentTypeError(
                "SuperNodes: grid must be the Grid that a ServerApp's main is given, got "
                f"{short_repr(self.grid)}."
            )
        if not isinstance(problem, Remote):
            raise ArgumentTypeError(
                "SuperNodes: the nodes have the data, the problem is only what a model is made of: "
                f"ag.problems.Remote(arrays, n_workers=10), got {short_repr(problem)}."
            )
        limits.check_workers(problem.n_workers)
        if problem.n_workers % self.jobs_per_node:
            raise AsgradError(
                "SuperNodes: jobs_per_node must divide the number of workers, "
                f"{problem.n_workers}, got {self.jobs_per_node}."
            )
        encoder = context.encoder
        if context.work or n_remembered(encoder) or strays_of(encoder):
            raise AsgradError(
                "SuperNodes: what a worker does and remembers is its ClientApp's business; leave "
                f"{label(context.work or encoder)} out of the recipe."
            )
        for name in ("jobs_per_node", "weighted_by_key"):  # which say what f is
            now = getattr(self, name)
            if (then := (context.kept or {}).get(name, now)) != now:
                raise AsgradError(
                    f"SuperNodes: a resumed run must have the same {name}, {then!r}, got {now!r}."
                )
        letters = MessageCodec(problem, self.train_config, self._keys)
        n_examples = list((context.kept or {}).get("n_examples", [math.nan] * problem.n_workers))
        deliveries = ReplyReader(
            problem, letters, context.clock, make_encode_fn(context), n_examples, self._writer(context)
        )
        if "statistics" in (context.kept or {}):
            deliveries.restore(context.kept["statistics"])
        session = FlowerSession(
            self.grid, context, letters, deliveries,
            [WorkerHealth(limits) for _ in range(problem.n_workers)], self.jobs_per_node, self.wait_timeout,
            self.asks_partition,
        )  # fmt: skip
        try:
            session.wait_for_nodes(context.clock() if context.resumed else 0.0)
        except BaseException:
            session.close()
            raise
        return session

    def _writer(self, context: RunContext) -> DeltaWriter | None:
        """Return what keeps what is delivered; nothing where a part of it is missing already."""
        if self.deltas is None or (context.resumed and not (context.kept or {}).get("deltas")):
            return None
        return DeltaWriter(Path(self.deltas), self.most_bytes, context.resumed)
