"""The methods `plot`, `to_csv`, `to_latex` and `to_markdown` of comparisons and sweeps."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from asgrad._display.table_formats import TextTable, format_latex, format_markdown
from asgrad._utils.files import explain_write_errors, write_text
from asgrad.errors import check_path
from asgrad.experiments.comparison.outcomes import Outcome
from asgrad.experiments.comparison.views.export_tables import tidy_csv
from asgrad.experiments.comparison.views.method_selection import (
    Labels,
    Methods,
    MethodSelection,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


class Publishable(ABC):
    """Mixin that gives `Comparison` and `Sweep` their figures and tables for publications."""

    if TYPE_CHECKING:  # fields of one subclass, and properties of the other

        @property
        def metric(self) -> str: ...
        @property
        def time_metric(self) -> str: ...
        def outcomes(self, time_metric: str | None = None) -> list[Outcome]: ...

    @abstractmethod
    def _make_figure(self, selection: MethodSelection, x: str | None, ax: object) -> Figure:
        """Plot the `selection` against `x`, in a new figure or in `ax`."""

    @abstractmethod
    def _make_table(self, selection: MethodSelection) -> TextTable:
        """Return the table of the `selection`."""

    def _make_overview(self) -> Figure:
        """Return the figure of `plot` without arguments."""
        return make_figure(self, MethodSelection.from_run("plot", self), None)

    def plot(
        self,
        *,
        methods: Methods = None,
        labels: Labels = None,
        metric: str | None = None,
        x: str | None = None,
        ax: Axes | Sequence[Axes] | None = None,
    ) -> Figure:
        """Plot each method at its best stepsize, with the median and the spread over seeds.

        A comparison shows curves, or bars for a time to target. A sweep shows the metric against a
        varied setting. There is one panel per scenario and value of the other varied settings. The
        figure fits a paper's column, or its page if there are several panels. Without any argument,
        a comparison returns a larger overview, with curves by step and by time.

        Parameters
        ----------
        methods : sequence, optional
            The methods to show, in this order. The default is all.
        labels : mapping of str to str, or list of str, optional
            Display names by method, or one per method. They are drawn as plain text.
        metric : str, optional
            "gradient_norm", "loss", "test_loss", "accuracy", "time_to_target" or
            "sustained_time_to_target". The default is the run's metric. Stepsizes are not selected
            again.
        x : str, optional
            For a comparison, "time" (the default), "step" or "gradients". For a sweep, a varied
            setting; the default is the first.
        ax : matplotlib.axes.Axes or sequence of them, optional
            The axes to draw in: one per panel, or one for all panels.

        Returns
        -------
        matplotlib.figure.Figure
            The new figure, or that of `ax`.
        """
        if all(option is None for option in (methods, labels, metric, x, ax)):
            return self._make_overview()
        selection = MethodSelection.from_run("plot", self, methods, labels, metric)
        return make_figure(self, selection, x, ax)

    def to_csv(
        self,
        path: str | Path | None = None,
        *,
        methods: Methods = None,
        labels: Labels = None,
        metric: str | None = None,
    ) -> str:
        """Return the tidy table as CSV, with one row per point, scenario, target, method and seed.

        A seed that missed the target has the time `inf`. Text that a spreadsheet would evaluate as
        a formula gets a leading apostrophe.

        Parameters
        ----------
        path : str or path, optional
            A file to write the table to as well. An existing file is replaced.
        methods, labels : optional
            As in `plot`.
        metric : str, optional
            "time_to_target" or "sustained_time_to_target" selects the definition of the times.
            All final metrics are always included.
        """
        return self._export_table("to_csv", "csv", path, methods, labels, metric)

    def to_latex(
        self,
        path: str | Path | None = None,
        *,
        methods: Methods = None,
        labels: Labels = None,
        metric: str | None = None,
    ) -> str:
        """Return a LaTeX table of medians and ranges over seeds, with its caption and target.

        Parameters
        ----------
        path : str or path, optional
            A file to write the table to as well. An existing file is replaced.
        methods, labels, metric : optional
            As in `plot`. Labels are escaped, so they are typeset as plain text.
        """
        return self._export_table("to_latex", "tex", path, methods, labels, metric)

    def to_markdown(
        self,
        path: str | Path | None = None,
        *,
        methods: Methods = None,
        labels: Labels = None,
        metric: str | None = None,
    ) -> str:
        """Return the table of `to_latex` as Markdown.

        Parameters
        ----------
        path : str or path, optional
            A file to write the table to as well. An existing file is replaced.
        methods, labels, metric : optional
            As in `plot`. Labels are escaped, so they are shown as plain text.
        """
        return self._export_table("to_markdown", "md", path, methods, labels, metric)

    def _export_table(
        self,
        caller: str,
        form: str,
        path: str | Path | None,
        methods: Methods,
        labels: Labels,
        metric: str | None,
    ) -> str:
        """Return the table in the format `form`, and write it to `path` if there is one."""
        selection = MethodSelection.from_run(caller, self, methods, labels, metric)
        text = make_table(self, selection, form)
        if path is not None:
            check_path(caller, "path", path)
            target = Path(path).expanduser().absolute()
            with explain_write_errors(path):
                target.parent.mkdir(parents=True, exist_ok=True)
                write_text(target, text.encode(errors="replace").decode())
        return text


def make_figure(
    run: Publishable, selection: MethodSelection, x: str | None, ax: object = None
) -> Figure:
    """Plot the `selection` of `run` against `x` in the style of a paper."""
    from asgrad._display.paper_figure import paper_style

    with paper_style():
        return run._make_figure(selection, x, ax)


def make_table(run: Publishable, selection: MethodSelection, form: str) -> str:
    """Return the `selection` of `run` as a table in the format `form`: "csv", "tex" or "md"."""
    if form == "csv":
        return tidy_csv(selection)
    table = run._make_table(selection)
    return format_latex(table) if form == "tex" else format_markdown(table)
