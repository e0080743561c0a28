"""Clients evaluate a model, each on data of its own."""

from __future__ import annotations

import queue
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np

from asgrad.errors import describe_error
from asgrad.flower.messages import RecordKeys, check_config, make_message, read_metrics
from asgrad.flower.replies import read_failure
from asgrad.flower.session import LOG
from asgrad.flower.transport import GridTransport

_PAUSE = 1.0  # seconds between two looks for replies
_LOOK = 30.0  # seconds after which a grid that does not say who is there is gone


class ClientEvaluation:
    """Has all nodes that are there evaluate a model, whatever else they are at.

    Parameters
    ----------
    grid : flwr.serverapp.Grid
    config : mapping
        Sent with the model; "server-round" is added, its step.
    keys : Keys
    wait_timeout : float > 0
        Seconds after which no reply is waited for any more.
    """

    def __init__(self, grid: Any, config: Mapping[str, Any], keys: RecordKeys, wait_timeout: float):
        check_config("evaluate_config", config)
        self._grid, self._config, self._keys, self._patience = grid, config, keys, wait_timeout

    def __call__(self, step: int, arrays: Any) -> dict[str, Any] | None:
        """Return the clients' metrics, weighed by their examples; None if nobody says any."""
        found = []
        for reply in self._replies(step, arrays):
            if failure := read_failure(reply):
                LOG.warning("step %d is not evaluated by a client: %s", step, failure.why)
                continue
            try:
                metrics, n_examples = read_metrics(reply, self._keys)
            except Exception as error:  # a client may send anything
                LOG.warning("step %d is not evaluated by a client: %s", step, describe_error(error))
                continue
            metrics.pop(self._keys.weighted_by or "", None)
            found.append((metrics, n_examples))
        return average(found) or None

    def _replies(self, step: int, arrays: Any) -> list[Any]:
        """Return what has come until all have answered, or there is no more patience."""
        heard: queue.SimpleQueue[Any] = queue.SimpleQueue()
        # With threads of its own: the last model is evaluated when the run's workers are closed.
        mail = GridTransport(self._grid, lambda: _PAUSE, heard.put, lambda: heard.put(None))
        replies: list[Any] = []
        n_asked, end = -1, time.monotonic() + _LOOK
        try:
            while len(replies) != n_asked and time.monotonic() < end and not mail.failure:
                with suppress(queue.Empty):
                    item = heard.get(timeout=_PAUSE)
                    if item is None:  # Flower has stopped the run
                        break
                    if not isinstance(item, dict):
                        replies.append(item)
                    elif n_asked < 0:
                        n_asked, end = len(item), time.monotonic() + self._patience
                        for node in item:
                            mail.send(partial(self._written, node, step, arrays), heard.put)
        finally:
            mail.close()
        if len(replies) != n_asked:
            LOG.warning("step %d: %d of %d clients answer", step, len(replies), max(n_asked, 0))
        return replies

    def _written(self, node: int, step: int, arrays: Any) -> Any:
        """Return the message to a node."""
        return make_message("evaluate", node, step, arrays, self._config, self._keys, self._patience)


def average(found: Sequence[tuple[Mapping[str, Any], float]]) -> dict[str, Any]:
    """Return the means of metrics, numbers or lists of them, each over the clients that have it."""
    means = {}
    for name in dict.fromkeys(name for metrics, _ in found for name in metrics):
        own = [(metrics[name], weight) for metrics, weight in found if name in metrics]
        values, weights = zip(*own, strict=True)
        if len({np.shape(value) for value in values}) == 1:
            means[name] = np.average(values, axis=0, weights=weights).tolist()
    return means
