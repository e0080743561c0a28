"""The code that the Hugging Face and Lightning callbacks share: joining and leaving a run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from asgrad.errors import AsgradError
from asgrad.serving.joining import join
from asgrad.serving.worker import Worker

if TYPE_CHECKING:
    from torch.nn import Module
    from torch.optim import Optimizer


class JoinCallbackBase:
    """Base class of trainer callbacks, which enter and exit `join` in separate hooks.

    Parameters
    ----------
    **options
        Keyword arguments of `asgrad.join`.
    """

    def __init__(self, **options: Any):
        self._options = options
        self.worker: Worker | None = None
        self._is_joined = False

    def _check_single_process(self, world_size: int, hint: str) -> None:
        """Raise if the trainer runs in several processes; `hint` is the fix in the message."""
        if world_size > 1:
            raise AsgradError(
                f"JoinCallback: a worker must be one process, got {world_size}; {hint}."
            )

    def _join(
        self, model: Module, optimizers: list[Optimizer], reseed_now: bool, **defaults: int
    ) -> None:
        """Join the run. The user's options override the `defaults` for `asgrad.join`."""
        options: dict[str, Any] = defaults | self._options
        worker = join(model, optimizers, **options)
        worker._reseeds_on_entry = reseed_now
        self.worker, self._is_joined = worker.__enter__(), True

    def _leave(self, error: BaseException | None = None) -> None:
        """Leave the run, if joined. The remaining progress is sent unless there is an `error`."""
        if self.worker is not None and self._is_joined:
            self._is_joined = False
            self.worker.__exit__(None if error is None else type(error), error, None)
