"""The evaluations of a single replay or training run, as a plot and as a data frame."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from asgrad._base.name_hints import explains_arguments
from asgrad.engine.replay.curve_chart import Panel, make_charts
from asgrad.engine.replay.metrics import METRICS, Metric
from asgrad.engine.replay.plan import _sum_arrivals
from asgrad.errors import AsgradError, check_choice, check_type
from asgrad.methods.parts.work import Learner
from asgrad.methods.recipes import Parts
from asgrad.trace import Trace
from asgrad.trace.simulated_threads import SIMULATED_THREADS

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from pandas import DataFrame

_X_AXES = {"step": "steps", "time": "times", "bytes": "upload_bytes"}
_MAX_MARKED_POINTS = 20
COLUMNS = ("stepsize", "seed", "step", "time", *METRICS)
Sizes = float | tuple[int, ...] | np.ndarray | None
"""The bytes of one upload: of all jobs, a tuple with those of each worker, or an array by job."""


def count_message_bytes(parts: Parts, trace: Trace, dim: int, dtype: str) -> Sizes:
    """Return the size of one upload of the fitted `parts`; None if `trace` has no server."""
    if trace.header.own_models or trace.n_sent or SIMULATED_THREADS in trace.header.constants:
        return None
    with suppress(Exception):  # a run without links does not need a user's `n_bytes`
        itemsize = np.dtype(dtype).itemsize
        size = parts._get_upload_sizes(dim, itemsize) or float(parts.code_bytes(dim, itemsize))
        if isinstance(work := parts.work, Learner) and work.fragments > 1:
            shares = np.take(work._upload_sizes, trace.jobs.read_step % len(work._upload_sizes))
            return np.rint(get_job_bytes(size, trace) * shares).astype(np.int64)
        return size
    return None


def get_job_bytes(size: float | tuple[int, ...] | np.ndarray, trace: Trace) -> np.ndarray:
    """Return the bytes of each job's upload, given the result of `count_message_bytes`."""
    if isinstance(size, np.ndarray):
        return size
    by_job: np.ndarray = np.broadcast_to(size, trace.n_workers)[trace.jobs.worker]
    return by_job


def sum_uploads(
    size: Sizes, trace: Trace, steps: np.ndarray, jobs: np.ndarray
) -> np.ndarray | None:
    """Return the bytes that had arrived at `steps`, in `jobs` uploads of the given `size`."""
    if isinstance(size, tuple | np.ndarray):
        return _sum_arrivals(trace, steps, get_job_bytes(size, trace)).astype(np.float64)
    return None if size is None else size * jobs


def get_upload_bytes(run: Curves, name: str = "this run") -> np.ndarray:
    """Return the positions of the evaluations of `run` on the axis "bytes"."""
    if run.upload_bytes is None:
        raise AsgradError(
            f"plot: x='bytes' needs the size of the messages to a server, which {name} lacks: it "
            "has no server, it was stored without the sizes, or its encoder's n_bytes fails. "
            "Use x='step' or x='time'."
        )
    return run.upload_bytes


class Lanes(NamedTuple):
    """The stepsize and the seed of each run in a result, and whether it diverged."""

    stepsizes: np.ndarray
    seeds: np.ndarray
    diverged: np.ndarray


class Curves:
    """Base of the results that have `steps`, `times` and one array per metric."""

    steps: np.ndarray
    times: np.ndarray
    upload_bytes: np.ndarray | None
    _score: tuple[str, str, bool] | None = None
    """The metric that a `Score` replaces, that score's name, and whether it is of the model."""
    _is_averaged: bool = False

    @explains_arguments
    def plot(
        self,
        *,
        metric: str = "loss",
        x: str = "step",
        label: str | None = None,
        ax: Axes | None = None,
    ) -> Axes:
        """Plot one curve per stepsize: the median over the seeds, with a band for their spread.

        The band is the range, or from ten seeds the interquartile range. A metric for which lower
        is better gets a logarithmic axis if it is not negative and spans more than a factor of ten.
        The legend marks diverged runs, and the axis does not follow them. In the median, a diverged
        seed counts as the worst.

        Parameters
        ----------
        metric : str, default "loss"
            "loss", "gradient_norm", "test_loss", "accuracy", or a key of a training run's
            `metrics`.
        x : {"step", "time", "bytes"}, default "step"
            The horizontal axis. "bytes" is `upload_bytes`, so downloads do not count.
        label : str, optional
            The legend entry, shown as typed. The default is the stepsize, which is also appended
            if there are several.
        ax : matplotlib.axes.Axes, optional
            The axes to draw in. The default is pyplot's current axes, so that calls in a loop
            share a figure. In a script, call ``plt.show()`` or ``plt.savefig(path)`` afterwards.

        Returns
        -------
        matplotlib.axes.Axes

        Raises
        ------
        AsgradError
            If the run did not evaluate the metric.
        """
        from matplotlib.axes import Axes

        from asgrad.engine.replay.curve_plot import draw_chart

        lanes = self._get_lanes()
        metrics = self._collect_metrics()
        values = metrics[check_choice("metric", metric, metrics)]
        axis = _X_AXES[check_choice("x", x, _X_AXES)]
        positions = get_upload_bytes(self) if x == "bytes" else getattr(self, axis)
        evaluated = [name for name in metrics if not np.isnan(metrics[name]).all()]
        if metric not in evaluated:
            hint = f"use {' or '.join(evaluated)}" if evaluated else "run it with evaluations"
            raise AsgradError(f"plot: this run did not evaluate the metric {metric!r}; {hint}.")
        if ax is None:
            import matplotlib.pyplot as plt

            ax = plt.gca()
        check_type("plot", "ax", ax, Axes, "plt.gca()")
        stepsizes = dict.fromkeys(lanes.stepsizes)
        for stepsize in stepsizes:
            selected = lanes.stepsizes == stepsize
            diverged = lanes.diverged[selected]
            names = [] if label is None else [str(label)]
            if len(stepsizes) > 1 or not names:
                names.append(f"learning rate {stepsize:g}")
            if self._is_averaged:  # in the legend, because other curves may share the axes
                names.append("averaged model")
            text = ", ".join(names) + _describe_divergence(diverged)
            # Matplotlib parses "$" as math, and omits legend entries that start with "_".
            text = " " * text.startswith("_") + text.replace("$", r"\$")
            kept = np.isfinite(values[:, selected]).any(axis=1)  # a callback may skip evaluations
            marker = "o" * int(kept.sum() <= _MAX_MARKED_POINTS)
            kept[-1] |= diverged.any() or not kept.any()
            panel = Panel(
                {"": (positions[kept], values[kept][:, selected].T)}, self._get_metric(metric)
            )
            drawn = [*ax.dataLim.intervaly, ax.dataLim.minposy]
            (chart,) = make_charts([panel], axis, drawn=drawn)
            draw_chart(ax, chart, {"": {"label": text, "marker": marker, "markersize": 4}})
        if x == "step":  # the run may have no server
            ax.set_xlabel("step")
        ax.legend()
        return ax

    def to_frame(self) -> DataFrame:
        """Return the evaluations as a table with one row per seed, stepsize and evaluation.

        Returns
        -------
        pandas.DataFrame
            The columns are `stepsize`, `seed`, `step`, `time` (in seconds), `gradient_norm`,
            `loss`, `test_loss` and `accuracy`, with NaN for missing values. A training run's
            `metrics` follow; a name that is taken gets the prefix "metrics.". A run with a server
            ends with `upload_bytes`.
        """
        try:
            import pandas as pd
        except ImportError as error:
            raise AsgradError("to_frame requires pandas: pip install pandas.") from error
        lanes = self._get_lanes()
        columns = {
            "stepsize": np.repeat(lanes.stepsizes, self.steps.size),
            "seed": np.repeat(lanes.seeds, self.steps.size),
            "step": np.tile(self.steps, lanes.seeds.size),
            "time": np.tile(self.times, lanes.seeds.size),
        }
        metrics = {name: values.T.ravel() for name, values in self._collect_metrics().items()}
        if self.upload_bytes is not None:
            metrics.setdefault("upload_bytes", np.tile(self.upload_bytes, lanes.seeds.size))
        return pd.DataFrame(columns | metrics)

    def _get_lanes(self) -> Lanes:
        raise NotImplementedError

    def _get_metric(self, name: str) -> Metric:
        """Return the metric of a key of `_collect_metrics`."""
        if self._score and name == self._score[1]:
            column, _, is_of_model = self._score
            return replace(METRICS[column], words=name, form=".4g", is_gap=is_of_model)
        return METRICS.get(name, Metric(name, name, name, ".4g"))

    def _get_user_metrics(self) -> dict[str, np.ndarray]:
        return {}

    def _collect_metrics(self) -> dict[str, np.ndarray]:
        """Return every metric as an array of shape (n_evaluations, n_lanes)."""
        names = dict([self._score[:2]]) if self._score else {}
        metrics = {names.get(name, name): getattr(self, name) for name in METRICS}
        for name, values in self._get_user_metrics().items():
            metrics[f"metrics.{name}" if name in COLUMNS else name] = values
        shape = self.steps.size, self._get_lanes().seeds.size
        return {name: np.reshape(values, shape) for name, values in metrics.items()}


def _describe_divergence(diverged: np.ndarray) -> str:
    """Return the suffix of a legend entry, given one flag per seed."""
    if diverged.all():
        return " (diverged)"
    return f" ({diverged.sum()} of {diverged.size} seeds diverged)" if diverged.any() else ""
