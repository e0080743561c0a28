"""TensorBoard logging of the metrics that workers pass to `Worker.log`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path

from asgrad.training.run_folder import TENSORBOARD
from asgrad.training.tensorboard import EventFile


class WorkerBoard:
    """Averages the workers' metrics over their updates, and logs the means in the run `folder`.

    They form a TensorBoard run of their own, so that a logged "loss" shares a chart with that of
    the evaluations. Nothing is written if tensorboard is not installed.
    """

    def __init__(self, folder: Path):
        self._file = (
            EventFile(folder / TENSORBOARD / "workers") if find_spec("tensorboard") else None
        )
        self._values: dict[str, list[float]] = defaultdict(list)

    def add(self, metrics: Mapping[str, float]) -> None:
        """Collect the metrics of one update."""
        for name, value in metrics.items():
            self._values[name].append(value)

    def flush(self, step: int) -> None:
        """Log the means since the previous call at the server's `step`."""
        if self._file and self._values:
            self._file.write(step, {n: sum(v) / len(v) for n, v in self._values.items()})
        self._values.clear()
