"""Model downloads: whether a worker receives the whole model or only compressed differences."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

import numpy as np

from asgrad.serving.server.server_endpoint import ServerEndpoint

if TYPE_CHECKING:
    from ray import ObjectRef


class Downloads:
    """The server's newest model and its latest compressed model differences, in Ray's object store.

    Each server step yields one difference. All workers share this sequence, and it is kept only as
    far back as it is smaller than the model. The server's memory therefore does not grow with the
    number of workers.

    Parameters
    ----------
    endpoint : ServerEndpoint
        Puts the arrays in the object store.
    """

    def __init__(self, endpoint: ServerEndpoint):
        self._endpoint = endpoint
        self._differences: deque[ObjectRef | np.ndarray] = deque()
        """References to the compressed differences that lead to the newest model, oldest first."""
        self._payload_bytes = 0
        self._model: ObjectRef | np.ndarray | None = None

    def record_step(self, payload: np.ndarray, n_needed: int, model_bytes: int) -> None:
        """Store the compressed model difference `payload` of a new server step.

        Old differences are dropped once there are `n_needed`, the number of steps that the most
        outdated worker lacks, or once they are larger than the model, `model_bytes`.
        """
        self._model = None
        self._payload_bytes = payload.nbytes
        if payload.size:
            while self._differences and (
                len(self._differences) >= n_needed
                or (len(self._differences) + 1) * payload.nbytes > model_bytes
            ):
                self._differences.popleft()
            self._differences.append(self._endpoint.share(payload))

    def select(
        self, version: int, step: int, x: np.ndarray
    ) -> tuple[ObjectRef | np.ndarray | None, list[ObjectRef | np.ndarray], int]:
        """Choose the download that updates a worker's model from step `version` to `x` at `step`.

        `version` is −1 for a worker that has no model yet. Returns a reference to the whole model
        (None if differences suffice), references to the differences, and the download's size in
        bytes.
        """
        n_behind = step - version
        if version >= 0 and n_behind <= len(self._differences):
            differences = list(self._differences)[len(self._differences) - n_behind :]
            return None, differences, n_behind * self._payload_bytes
        if self._model is None:
            self._model = self._endpoint.share(x.reshape(-1))
        return self._model, [], x.nbytes
