"""Lightning's stochastic weight averaging (SWA) on the clock of a served run.

The callback starts at a given epoch, and hands over its average only if the trainer stops at its
last one. With several workers a trainer reaches neither, so both epochs are moved as the run goes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from asgrad.serving.messages import Shortfall
from asgrad.serving.trainers.missed_events import Counter, describe_missed_event

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def find_swa(trainer: Trainer) -> Any:
    """Return the trainer's `StochasticWeightAveraging` callback, of either package, or None."""
    return next((each for each in trainer.callbacks if hasattr(each, "_swa_epoch_start")), None)


def has_batch_norm_epoch(swa: Any) -> bool:
    """Return True if `swa` has added an epoch in which it recomputes BatchNorm's statistics."""
    return swa is not None and swa._model_contains_batch_norm and swa._max_epochs != -1


class SwaClock:
    """Starts SWA at its fraction of the run's progress, and ends it with the run.

    Parameters
    ----------
    swa : StochasticWeightAveraging
        The callback, after its `on_fit_start`.
    n_epochs : int
        The number of epochs that the trainer would run alone.
    """

    def __init__(self, swa: Any, n_epochs: int):
        self.callback = swa
        self._n_epochs = n_epochs
        self._first_epoch: int = swa.swa_start
        self._settings = swa._swa_epoch_start, swa._max_epochs
        self._has_batch_norm_epoch = has_batch_norm_epoch(swa)

    def prepare_epoch(self, epoch: int, progress: float) -> None:
        """Before the trainer's `epoch`: let SWA start with it if the run has come far enough."""
        swa = self.callback
        if not swa._initialized:
            is_due = progress * self._n_epochs + 1e-6 >= self._first_epoch
            swa._swa_epoch_start = epoch + (1 if is_due else 2)  # it counts from 1
        swa._max_epochs = epoch + 2

    def end(self, epoch: int) -> bool:
        """Make `epoch` the last one of SWA; return True if an epoch for BatchNorm must follow."""
        swa = self.callback
        if swa._initialized:  # until then, its average is the untrained model
            swa._max_epochs = epoch + 1
        return swa._initialized and self._has_batch_norm_epoch

    def find_shortfalls(self, epochs: Counter) -> list[Shortfall]:
        """Return a shortfall if SWA never started, because no epoch began late enough."""
        if self.callback._initialized or self._first_epoch >= self._n_epochs:
            return []
        return [describe_missed_event(type(self.callback).__name__, self._first_epoch, epochs)]

    def release(self) -> None:
        """Give the callback its own epochs back."""
        self.callback._swa_epoch_start, self.callback._max_epochs = self._settings
