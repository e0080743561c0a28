"""A live progress line for training runs, in a terminal or notebook."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from asgrad._base.progress import notebook_text
from asgrad.training.evaluation_callback import OnEvaluation, chain_callbacks
from asgrad.training.result import format_evaluation

_REFRESH_INTERVAL = 0.1  # seconds


@dataclass
class _ProgressLine:
    """The state of the progress line. Its methods are callbacks for `train`."""

    title: str
    show: Callable[[str], None]
    shown_at: float = -math.inf
    first_step: int = -1
    first_time: float = 0.0
    n_steps: int = 0
    n_jobs: int = 0
    delay: int = 0
    total_delay: int = 0
    values: str = ""

    def on_arrival(self, job: Any) -> None:
        """Record the delay of an arriving gradient.

        After resuming, gradients are ignored until the first step or evaluation gives the step
        count.
        """
        if job.read_step > self.n_steps:
            return
        self.delay = self.n_steps - job.read_step
        self.total_delay += self.delay
        self.n_jobs += 1

    def on_step(self, step: int, now: float) -> None:
        """Record a server step."""
        if self.first_step < 0:
            self.first_step, self.first_time = step, now
        self.n_steps = step + 1
        self._update(now)

    def on_evaluation(
        self,
        step: int,
        now: float,
        loss: float,
        norm: float,
        accuracy: float = math.nan,
        test_loss: float = math.nan,
    ) -> None:
        """Record the latest metrics."""
        self.n_steps = max(self.n_steps, step)
        self.values = format_evaluation(loss, norm, accuracy, test_loss)
        self._update(now)

    def _update(self, now: float) -> None:
        """Redraw the line, at most once per refresh interval."""
        if now - self.shown_at < _REFRESH_INTERVAL:
            return
        self.shown_at = now
        has_started = self.first_step >= 0  # a resumed run is evaluated before its first step
        speed = (
            (self.n_steps - 1 - self.first_step) / max(now - self.first_time, 1e-9) * has_started
        )
        spec = ".0f" if speed >= 10 else ".2g"
        mean = self.total_delay / max(self.n_jobs, 1)
        self.show(
            f"{self.title}: step {self.n_steps}, {speed:{spec}} steps/s, delay {self.delay} "
            f"(average {mean:.1f}){self.values}"
        )


@contextmanager
def progress_callbacks(
    title: str, on_evaluation: OnEvaluation | None = None
) -> Iterator[dict[str, Callable]]:
    """Yield callbacks for `train` that show speed, delays and loss in a terminal or notebook.

    Parameters
    ----------
    title : str
        The text at the start of the progress line.
    on_evaluation : callable, optional
        An additional evaluation callback, as accepted by `train`.

    Yields
    ------
    dict of str to callable
        The keyword arguments `on_step`, `on_arrival` and `on_evaluation`.
    """
    with _status_display(title) as show:
        line = _ProgressLine(title, show)
        combined = chain_callbacks(line.on_evaluation, on_evaluation)
        yield {"on_step": line.on_step, "on_arrival": line.on_arrival, "on_evaluation": combined}


@contextmanager
def _status_display(title: str) -> Iterator[Callable[[str], None]]:
    """Yield a function that replaces the displayed status text."""
    console = Console(stderr=True)
    if console.is_jupyter:
        with notebook_text() as show:
            yield show
        return
    columns = (SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn())
    with Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task(title)
        yield lambda text: bar.update(task, description=text)
