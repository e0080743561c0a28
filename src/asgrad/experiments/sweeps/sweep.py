"""`sweep` and its result, `Sweep`."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from asgrad import report
from asgrad._runs.sweep_folder import SweepWriter, load_sweep, open_sweep
from asgrad._runs.sweep_result import SweepPoint, SweepResult
from asgrad._utils.progress import Progress, progress_context
from asgrad.errors import AsgradError, check_path, pluralize
from asgrad.experiments.comparison.backends import check_backend, open_backend
from asgrad.experiments.comparison.comparison import Comparison
from asgrad.experiments.comparison.validation import check_run_flags
from asgrad.experiments.sweeps.arguments import bind_arguments
from asgrad.experiments.sweeps.grid import Grid
from asgrad.experiments.sweeps.planning import SweepPlan
from asgrad.experiments.sweeps.runner import SweepRunner
from asgrad.problems import Problem
from asgrad.recipes import AnyRecipe
from asgrad.report.export.plot_and_table_mixin import Publishable
from asgrad.times import AnyTimes

if TYPE_CHECKING:
    from pandas import DataFrame

_MERGED_WITH = {
    "methods": {"methods"},
    "seeds": {"seeds"},
    "stepsizes": {"stepsizes", "extra_stepsizes"},
    "extra": {"stepsizes", "extra_stepsizes"},
}
"""For each saved setting, the arguments that extend it on resuming, unless one of them is varied.
"""


@dataclass(frozen=True, eq=False, repr=False)
class Sweep(SweepResult, Publishable):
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

    @classmethod
    def load(cls, path: str | Path) -> Sweep:
        """Load a sweep. An unfinished one has only its finished points.

        Parameters
        ----------
        path : str or path
            The run folder.

        Returns
        -------
        Sweep

        Raises
        ------
        AsgradError
            If there is no sweep at `path`, or it is damaged.
        """
        check_path("Sweep", "path", path)
        return cls(**vars(load_sweep(Path(path).expanduser(), Comparison.load)))

    def to_frame(self) -> DataFrame:
        """Return the tidy table as a pandas DataFrame: a row per point, scenario, method and seed.

        Raises
        ------
        AsgradError
            If pandas is not installed.
        """
        try:
            import pandas as pd
        except ImportError as error:
            raise AsgradError("Sweep.to_frame requires pandas: pip install pandas.") from error
        return pd.DataFrame(self.table())

    def __str__(self) -> str:
        """Return the results table, as printed by the command line."""
        return report.sweep_text(self)

    def __repr__(self) -> str:
        """Return a one-line summary."""
        points = pluralize(len(self.points), "point")
        return f"<Sweep of {points} over {', '.join(self.varied)}; print it>"

    def _repr_html_(self) -> str:
        """Return the results table as HTML, for notebooks."""
        return report.sweep_html(self)


def sweep(
    problem: Problem | Mapping[str, Problem] | Callable[..., Any] | None = None,
    times: str | AnyTimes | Mapping[str, str | AnyTimes] | Callable[..., Any] | None = None,
    methods: AnyRecipe | Sequence[AnyRecipe] | Callable[..., Any] | None = None,
    *,
    vary: Mapping[str, Iterable[Any] | Mapping[str, Any]],
    stepsizes: Sequence[float] | str | None = None,
    extra_stepsizes: Sequence[float] | None = None,
    max_grid_extensions: int | None = None,
    seeds: int | Sequence[int] = 3,
    steps: int | None = None,
    until_time: float | None = None,
    metric: str | None = None,
    window: float = 0.2,
    target: float | Sequence[float] | None = None,
    evaluations: int | None = None,
    out: str | Path | None = None,
    overwrite: bool = False,
    resume: bool = False,
    on: str = "threads",
    address: str | None = None,
    threads: int | None = None,
    progress: Progress = True,
    force: bool = False,
) -> Sweep:
    """Run a tuned comparison for every combination of some settings, all with the same target.

    Stepsizes are tuned at each point for the sustained time to target: the first time from which
    the smoothed metric stays at the target.

    Parameters
    ----------
    problem, times, methods
        As in `compare`, or functions that return such a value. A function is called at each point
        with the varied settings among its parameters; "workers" also fills `n_workers`. It must
        return the same value whenever it is called with the same arguments. If measured or listed
        times have m workers, worker i of a point has the times of worker i mod m. An argument that
        is in `vary` may be omitted.
    vary : mapping of str to sequence
        The values of each setting: a parameter of those functions, or any argument that describes
        the experiment, except `metric`. Values that have no short label, such as problems, are
        given as a mapping from names.
    stepsizes, extra_stepsizes, max_grid_extensions, seeds, steps, until_time, window, evaluations
        As in `compare`.
    metric : str, optional
        The metric that the target refers to; by default that of the problem. If it is given without
        a `target`, stepsizes are tuned for its final value.
    target : float or sequence of float, optional
        The target of all points; of several, stepsizes are tuned for the easiest. The default is
        the easiest target that `compare` would set at any point, or that of the resumed sweep.
    out : path, optional
        Folder to save the sweep in. Each replay is saved as soon as it ends.
    overwrite : bool
        Replace a sweep that is already in `out`. It is deleted once the new one is complete.
    resume : bool
        Continue the interrupted or finished sweep in `out`. Saved results are reused, and its
        values, methods, seeds and stepsizes are merged with those given here.
    on, address, threads, force
        As in `compare`.
    progress : callable or bool, default True
        True prints the size of the sweep and shows a progress bar, both on stderr. A callable is
        called with the fraction of the work done since the last call.

    Returns
    -------
    Sweep
        After Ctrl-C, it has only the finished points and `complete` is False.

    Raises
    ------
    AsgradError
        If an argument is invalid at any point. This is checked before the first replay.
    KeyboardInterrupt
        If interrupted before any point finished.

    Examples
    --------
    >>> import asgrad as ag
    >>> def problem(workers):
    ...     return ag.problems.Tridiagonal(8, n_workers=workers)
    >>> ag.sweep(problem, "linear", ["sync", "pure"], vary={"workers": [2, 4]}, until_time=60)
    <Sweep of 2 points over workers; print it>
    """
    bar = progress_context("sweep", "sweeping", progress)
    check_run_flags("sweep", out, overwrite=overwrite, resume=resume, force=force)
    fixed = {
        "problem": problem, "times": times, "methods": methods, "seeds": seeds, "steps": steps,
        "until_time": until_time, "evaluations": evaluations, "metric": metric, "window": window,
        "target": target, "stepsizes": stepsizes, "extra_stepsizes": extra_stepsizes,
        "max_grid_extensions": max_grid_extensions,
    }  # fmt: skip
    opened: AbstractContextManager[SweepWriter | None] = nullcontext()
    if out is not None:
        check_path("sweep", "out", out)
        opened = open_sweep(Path(out).expanduser(), overwrite=overwrite, resume=resume)

    def announce(line: str) -> None:
        if progress is True:
            print(line, file=sys.stderr, flush=True)

    with opened as writer:
        grid, merged = Grid.parse(vary), {}
        if writer and writer.stored:
            grid = grid.extending(writer.stored["vary"], writer.stored["opaque"])
            # A function's methods differ between points, so those of one point are not merged.
            varied = {*grid.axes, *(["methods"] if callable(methods) else [])}
            merged = {
                key: value
                for key, value in writer.stored["asked"].items()
                if not varied & _MERGED_WITH[key]
            }
        plan = SweepPlan(grid, bind_arguments(fixed, grid.axes), merged)
        return run_sweep(plan, writer, (on, address, threads), announce, bar, force)


def run_sweep(
    plan: SweepPlan,
    writer: SweepWriter | None,
    placement: tuple[str, str | None, int | None],
    announce: Callable[[str], None],
    bar: AbstractContextManager[Callable[[float], None] | None],
    force: bool,
) -> Sweep:
    """Validate and run the sweep `plan`, and save it if there is a `writer`.

    `placement` holds the arguments `on`, `address` and `threads` of `sweep`. `announce` is called
    with each line of text about the sweep's size and automatic choices. `bar` yields the progress
    callback, and `force` skips the cost checks.
    """
    check_backend("sweep", *placement)
    announce(plan.grid.describe_size())
    plan.validate(writer, force)
    new = [p for p in plan.points if not (writer and writer.stored_folder(p.settings))]
    announce(plan.describe_size(len(plan.points) - len(new)))
    for note in plan.notes:
        announce(f"note: {note}")
    stored = writer.stored if writer else {}
    default = stored.get("target") if stored.get("measure") == plan.rule.measure else None
    target = plan.get_target(default)
    with open_backend(*placement) as backend, bar as progress:
        if new and not force:
            plan.check_cost(new, backend)
        if writer:
            writer.begin({**plan.to_dict(), "target": target})
        runner = SweepRunner(plan, backend, writer, progress, force)
        try:
            if target is None and () in plan.targets:
                target = runner.find_target()
                if writer:
                    writer.update(target=target)
            runner.tune(target)
        except KeyboardInterrupt:
            if not runner.finished:
                raise
    finished = runner.finished
    result = Sweep(
        varied=tuple(plan.grid.axes),
        points=[SweepPoint({**p.settings}, finished[p]) for p in plan.points if p in finished],
        metric=plan.rule.best,
        target=math.nan if target is None else target,
        complete=len(finished) == len(plan.points),
    )
    if writer and result.complete:
        report.write_sweep_report(result, writer.target)
        writer.finish()
    return result
