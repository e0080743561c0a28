"""The server's model in a run of `asgrad serve`, whose workers are users' training loops."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from asgrad.problems.remote_model import Evaluate, Remote, read_initial_arrays


class Served(Remote):
    """The `Remote` problem of `asgrad serve`, which reads its initial model from disk on demand.

    Parameters
    ----------
    folder : Path
        The run folder with the initial model.
    n_workers : int >= 1
        Maximum number of workers that can take part at the same time.
    evaluate : callable, optional
        See `Remote`.
    """

    holds_updates = True
    """Recorded updates already include local steps and compression, so a replay skips both."""

    def __init__(self, folder: Path, n_workers: int, evaluate: Evaluate | None = None):
        arrays, buffers = read_initial_arrays(folder)
        super().__init__(arrays, n_workers, evaluate, buffer_names=buffers)
        self._folder = folder

    def _keep_x0(self, initial: Mapping[str, np.ndarray]) -> None:
        """Do not hold the initial model in memory, because it may take gigabytes."""

    @property
    def x0(self) -> np.ndarray:
        """The initial model, in the dtype of the run."""
        return self.flat(read_initial_arrays(self._folder)[0], self.dtype)
