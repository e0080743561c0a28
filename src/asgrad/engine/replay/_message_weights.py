"""The warning on a user's weighted mean whose weights miss the term that a correction adds.

A correction is applied between `receive` and `direction`. If the first multiplies a message by a
weight and the second divides by the sum of the weights, an added term is only divided.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from asgrad._utils.specs import label_name
from asgrad.corrections import Correction, SampleWeights
from asgrad.errors import warn
from asgrad.kernels import is_builtin
from asgrad.work import Estimator
from asgrad.work._hooks import Fields, HookRunner, Stream


def watch_weights(
    hooks: HookRunner, estimator: Estimator, correction: Correction | None
) -> Callable[..., None]:
    """Return `hooks.call_on_server`, which warns if `receive` applies a weight and keeps state."""
    cls = type(estimator)
    is_proportional = correction is None or isinstance(correction, SampleWeights)
    if is_proportional or is_builtin(cls.direction):
        return hooks.call_on_server
    has_warned = False

    def call(
        x: np.ndarray,
        memory: np.ndarray,
        step: int,
        stepsize: float,
        vector: np.ndarray,
        job: Fields | None,
        stream: Stream,
    ) -> None:
        nonlocal has_warned
        # Only steps 0, 1, 2, 4, … are checked, because the state may be too large to copy often.
        if job is None or has_warned or step.bit_count() > 1:
            hooks.call_on_server(x, memory, step, stepsize, vector, job, stream)
            return
        message = vector.copy()
        state = memory.tobytes()
        hooks.call_on_server(x, memory, step, stepsize, vector, job, stream)
        if _is_rescaled(message, vector) and memory.tobytes() != state:
            has_warned = True
            warn(
                f"{cls.__name__}: receive weights each message, but not the term that the "
                f"correction +{label_name(correction)} adds afterwards. If direction divides by "
                "these weights, it changes the strength of the correction; normalize them in "
                "receive, or use a recipe without the correction."
            )

    return call


def _is_rescaled(message: np.ndarray, result: np.ndarray) -> bool:
    """Return True if `result` is `message` times a positive factor other than 1."""
    largest = np.abs(message).argmax()
    factor = result[largest] / message[largest] if message[largest] else 1.0
    if not 0 < factor < np.inf or np.isclose(factor, 1):
        return False
    return bool(np.abs(result - factor * message).max() <= 1e-5 * abs(result[largest]))
