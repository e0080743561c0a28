"""Federated evaluation: clients evaluate a model on their local data."""

from __future__ import annotations

import queue
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad.errors import describe_error
from asgrad.serving.flower.messages import RecordKeys, check_config, make_message, read_metrics
from asgrad.serving.flower.replies import read_failure
from asgrad.serving.flower.session import LOG
from asgrad.serving.flower.transport import GridTransport

if TYPE_CHECKING:
    from flwr.app import ArrayRecord, Message
    from flwr.serverapp import Grid

_POLL_INTERVAL = 1.0  # seconds between polls for replies
_GRID_TIMEOUT = 30.0  # seconds to wait for the grid to list its nodes


class ClientEvaluation:
    """Evaluates a model on all online nodes, including those that are training.

    Parameters
    ----------
    grid : flwr.serverapp.Grid
        The grid that connects to the nodes.
    config : mapping
        Sent with the model. The model's step is added as "server-round".
    keys : RecordKeys
        Names of the records in messages.
    wait_timeout : float > 0
        Seconds to wait for replies.
    """

    def __init__(
        self, grid: Grid, config: Mapping[str, Any], keys: RecordKeys, wait_timeout: float
    ):
        check_config("evaluate_config", config)
        self._grid = grid
        self._config = config
        self._keys = keys
        self._wait_timeout = wait_timeout

    def __call__(self, step: int, arrays: ArrayRecord) -> dict[str, Any] | None:
        """Evaluate the model `arrays` of `step` on the clients.

        Return their metrics averaged by example count, or None if no client reported any.
        """
        results = []
        for reply in self._collect_replies(step, arrays):
            if failure := read_failure(reply):
                LOG.warning("a client failed to evaluate step %d: %s", step, failure.reason)
                continue
            try:
                metrics, n_examples = read_metrics(reply, self._keys)
            except Exception as error:  # a client may send anything
                LOG.warning("a client failed to evaluate step %d: %s", step, describe_error(error))
                continue
            metrics.pop(self._keys.weighted_by or "", None)
            if n_examples > 0:  # a mean over no examples may be NaN
                results.append((metrics, n_examples))
        return average_metrics(results) or None

    def _collect_replies(self, step: int, arrays: ArrayRecord) -> list[Message]:
        """Send the model to all nodes and return the replies that arrive in time."""
        inbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        # Use a separate transport, because the final model is evaluated after the session closes.
        transport = GridTransport(
            self._grid, lambda: _POLL_INTERVAL, inbox.put, lambda: inbox.put(None)
        )
        replies: list[Message] = []
        n_sent, end = -1, time.monotonic() + _GRID_TIMEOUT
        try:
            while len(replies) != n_sent and time.monotonic() < end and not transport.failure:
                with suppress(queue.Empty):
                    item = inbox.get(timeout=_POLL_INTERVAL)
                    if item is None:  # Flower has stopped the run
                        break
                    if not isinstance(item, dict):
                        replies.append(item)
                    elif n_sent < 0:
                        n_sent, end = len(item), time.monotonic() + self._wait_timeout
                        for node in item:
                            request = partial(self._make_request, node, step, arrays)
                            transport.send(request, inbox.put)
        finally:
            transport.close()
        if len(replies) != n_sent:
            text = "step %d: only %d of %d clients returned an evaluation"
            LOG.warning(text, step, len(replies), max(n_sent, 0))
        return replies

    def _make_request(self, node: int, step: int, arrays: ArrayRecord) -> Message:
        """Return the evaluation message for a node."""
        return make_message(
            "evaluate", node, step, arrays, self._config, self._keys, self._wait_timeout
        )


def average_metrics(results: Sequence[tuple[Mapping[str, Any], float]]) -> dict[str, Any]:
    """Return the weighted mean of each metric in `results`, pairs of metrics and weight.

    A metric is a number or a list, and is averaged over the clients that report it. It is omitted
    if its shape differs between clients.
    """
    means = {}
    for name in dict.fromkeys(name for metrics, _ in results for name in metrics):
        reported = [(metrics[name], weight) for metrics, weight in results if name in metrics]
        values, weights = zip(*reported, strict=True)
        if len({np.shape(value) for value in values}) == 1:
            means[name] = np.average(values, axis=0, weights=weights).tolist()
    return means
