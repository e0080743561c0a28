"""`Sweep`, the result of `sweep`."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from asgrad._base.encoding import printable
from asgrad._display.table_formats import TextTable
from asgrad.errors import AsgradError, check_flag, check_path, pluralize
from asgrad.experiments.comparison.findings.outcomes import (
    Outcome,
    find_outcomes,
    tidy_table,
    tidy_usage,
)
from asgrad.experiments.comparison.measured_curves import tabulate_evaluations
from asgrad.experiments.comparison.measuring.selection import SUSTAINED, TIME_METRICS
from asgrad.experiments.comparison.settings import Methods
from asgrad.experiments.comparison.validation import parse_methods
from asgrad.experiments.comparison.variants.client_recipes import as_given
from asgrad.experiments.comparison.verdicts.verdict import Ranking, rank_outcomes
from asgrad.experiments.comparison.views.canvas import FigureOptions
from asgrad.experiments.comparison.views.method_selection import MethodSelection
from asgrad.experiments.comparison.views.publishable import Publishable
from asgrad.experiments.comparison.views.setup import Setup
from asgrad.experiments.sweeps.folder import read_sweep
from asgrad.experiments.sweeps.records import SweepPoint
from asgrad.experiments.sweeps.views.figure import plot_sweep
from asgrad.experiments.sweeps.views.layout import SweepLayout
from asgrad.experiments.sweeps.views.table import sweep_table
from asgrad.methods.recipes.clients import Clients

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from pandas import DataFrame


@dataclass(frozen=True, eq=False, repr=False)
class Sweep(Publishable):
    """The result of `sweep`. Print it for a table.

    Attributes
    ----------
    varied : tuple of str
        Names of the varied settings.
    points : list of SweepPoint
        One per combination, with its `settings` and its `comparison`, a `Comparison` without final
        models.
    metric : str
        What selected the stepsizes: "sustained_time_to_target", or a metric's final value.
    target : float
        The target that all points share; NaN if no method improved or the target is varied.
    complete : bool
        False if the sweep was interrupted; unfinished points are omitted.
    """

    varied: tuple[str, ...]
    points: list[SweepPoint]
    metric: str
    target: float
    complete: bool

    def __post_init__(self) -> None:
        if self.points:
            scenario = self.points[0].comparison.scenarios[0]
            object.__setattr__(self, "metric", scenario.rename(self.metric))

    @property
    def time_metric(self) -> str:
        """The name of the reported time: "time_to_target" if that is `metric`, else the sustained
        one.
        """
        return self.metric if self.metric in TIME_METRICS else SUSTAINED

    def outcomes(self, time_metric: str | None = None) -> list[Outcome]:
        """Return the result of each method at its best stepsize, for every point and scenario.

        Parameters
        ----------
        time_metric : {"time_to_target", "sustained_time_to_target"}, optional
            Whether a target is reached when it is first met, or only once the curve stays at it. By
            default, the sweep's `time_metric`.
        """
        name = time_metric or self.time_metric
        targets = None if math.isnan(self.target) or "target" in self.varied else [self.target]
        return [
            outcome
            for point in self.points
            for outcome in find_outcomes(point.comparison, name, targets, point.settings)
        ]

    @property
    def rankings(self) -> list[Ranking]:
        """The verdict at each point and scenario: the winner, and all speed-ups."""
        outcomes = self.outcomes()
        criterion = outcomes[0].scenario.get_column(self.metric) if outcomes else self.metric
        return rank_outcomes(outcomes, criterion)

    def table(self) -> dict[str, list[object]]:
        """Return the tidy table, with one row per point, scenario, method and seed.

        Returns
        -------
        dict of str to list
            The varied settings, the best stepsize, the target, the time to target in seconds and
            the final metrics. A seed that missed the target has an infinite time. The last columns
            are the measures of usage in `Cell`, such as the utilization.
        """
        outcomes = self.outcomes()
        return tidy_table(outcomes, self.time_metric) | tidy_usage(outcomes)

    def setup(self) -> Setup:
        """Return everything that decides the results, with each value given, tuned or default.

        Its text states once what all points share.
        """
        return Setup([(point.settings, point.comparison) for point in self.points])

    @classmethod
    def load(
        cls, path: str | Path, *, methods: Methods = (), clients: Clients | None = None
    ) -> Sweep:
        """Load a sweep. An unfinished one has only its finished points.

        Parameters
        ----------
        path : str or path
            The run folder.
        methods, clients
            As in `Comparison.load`. Each point gets those of `methods` that it has.

        Returns
        -------
        Sweep

        Raises
        ------
        AsgradError
            If there is no sweep at `path`, it is damaged, or no point has one of `methods`.
        """
        check_path("Sweep", "path", path)
        recipes = {each.label: as_given(each) for each in parse_methods("Sweep", methods)}
        return cls(**read_sweep(Path(path).expanduser(), recipes, clients))

    def to_frame(self, *, all_evaluations: bool = False) -> DataFrame:
        """Return the tidy table as a pandas DataFrame: a row per point, scenario, method and seed.

        Parameters
        ----------
        all_evaluations : bool, default False
            Instead, return the curves of all points, as `Comparison.to_frame` does with this
            option. The first columns are the varied settings.

        Raises
        ------
        AsgradError
            If pandas is not installed.
        """
        try:
            import pandas as pd
        except ImportError as error:
            raise AsgradError("Sweep.to_frame requires pandas: pip install pandas.") from error
        if check_flag("Sweep.to_frame", "all_evaluations", all_evaluations):
            comparisons = [(point.settings, point.comparison) for point in self.points]
            return pd.DataFrame(tabulate_evaluations(comparisons))
        return pd.DataFrame(self.table())

    @printable
    def __str__(self) -> str:
        """Return the results table, as printed by the command line."""
        from asgrad.experiments.sweeps.views.output import sweep_text  # imports Rich

        return sweep_text(self)

    def __repr__(self) -> str:
        """Return a one-line summary."""
        points = pluralize(len(self.points), "point")
        return f"<Sweep of {points} over {', '.join(self.varied)}; print it>"

    def _repr_html_(self) -> str:
        """Return the results table as HTML, for notebooks."""
        from asgrad.experiments.sweeps.views.output import sweep_html

        return sweep_html(self)

    def _make_figure(self, selection: MethodSelection, options: FigureOptions) -> Figure:
        return plot_sweep(selection, SweepLayout.from_selection(selection, options.x), options)

    def _make_table(self, selection: MethodSelection) -> TextTable:
        return sweep_table(selection)
