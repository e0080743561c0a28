"""The checks that a user's `Learner` exchanges no more of the model than it pays for."""

from __future__ import annotations

import math
from typing import Any

from asgrad.methods.parts.work import Learner
from asgrad.methods.parts.work.fragments import list_gaps
from asgrad.methods.parts.work.hook_arrays import Mistake
from asgrad.methods.parts.work.hooks import EstimatorError

_TOLERANCE = 1.25
_LOG_ODDS = 20  # a random mask exceeds the limit of one vector with a probability below exp(−20)
_MAX_UNPAID_MODELS = 4  # of all vectors together, which finds an excess within that limit


class _ShareMeter:
    """Compares the nonzero values of consecutive vectors with a declared `share`."""

    def __init__(self, share: float):
        self._share, self._unpaid = share, 0.0

    def find_excess(self, vector: Any) -> float:
        """Return the share of nonzero values in `vector` if it is too large, and otherwise 0."""
        dim, count = len(vector), int((abs(vector) > 0).sum())
        mean = self._share * dim
        noise = math.sqrt(2 * _LOG_ODDS * mean * (1 - self._share)) + 2 * _LOG_ODDS / 3  # Bernstein
        self._unpaid += (count - _TOLERANCE * mean) / dim
        is_large = count > max(_TOLERANCE * mean, mean + noise)
        return count / dim if is_large or self._unpaid > _MAX_UNPAID_MODELS else 0.0


class UploadCheck:
    """Checks the messages of a `learner` without fragments."""

    def __init__(self, learner: Learner):
        self._share, self._meter = learner.upload_share, _ShareMeter(learner.upload_share)

    def __call__(self, message: Any) -> None:
        """Raise if `message` holds clearly more values than the learner pays for."""
        if sent := self._meter.find_excess(message):
            raise Mistake(
                f"upload_share is {self._share:g}, but its messages hold more of the model, this "
                f"one {sent:.0%}; send zeros outside the part that travels, use fragments for "
                "parts of unequal size, and do not include the encoder's compression in the share"
            )


class DownloadCheck:
    """Checks the steps of a `learner` with its fragments. Workers receive all that a step moves."""

    def __init__(self, learner: Learner):
        self._learner, self._meter = learner, _ShareMeter(learner.download_share)

    def __call__(self, step: int, direction: Any) -> None:
        """Raise if the `direction` of `step` moves clearly more than an answer holds."""
        learner, caller = self._learner, type(self._learner).__name__
        if learner.fragments > 1:
            gaps = list_gaps(learner._get_spans(step), len(direction))
            if any((abs(direction[gap]) > 0).any() for gap in gaps):
                raise EstimatorError(
                    f"{caller}: a step must move only server.fragment, but step {step} moves "
                    "other parameters; return zeros for them from receive and direction."
                )
        elif moved := self._meter.find_excess(direction):
            raise EstimatorError(
                f"{caller}: download_share is {learner.download_share:g}, but the server's steps "
                f"move more of the model, this one {moved:.0%}; return zeros outside the part that "
                "travels from direction, and keep the rest in server_state."
            )
