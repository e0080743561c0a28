"""compare: many methods on one problem or several, each with its best stepsize."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._compat.parameters import accepts_deprecated_keywords
from asgrad._runs.compare_folder import ComparisonWriter, open_comparison
from asgrad._runs.compare_io import (
    is_comparison,
    load_comparison,
    metrics_table,
    trace_digests,
    write_comparison,
)
from asgrad._runs.results import ComparisonResult, summarize_methods
from asgrad._runs.theory_inputs import LazyTheoryInputs, TheoryInputs
from asgrad._utils.progress import Progress, progress_context
from asgrad.engine.replay.replay import resolve_threads
from asgrad.errors import AsgradError, check_flag, check_path, pluralize
from asgrad.experiments.comparison.cost import check_cost
from asgrad.experiments.comparison.executor import (
    ReplayPool,
    first_scenario_traces,
    simulate_traces,
)
from asgrad.experiments.comparison.plan import ComparisonPlan
from asgrad.experiments.comparison.summary import summarize
from asgrad.experiments.comparison.tuning import tune_stepsizes
from asgrad.experiments.comparison.validation import make_plan, parse_methods
from asgrad.problems import Problem
from asgrad.recipes import AnyRecipe
from asgrad.times import AnyTimes


@dataclass(frozen=True, eq=False, repr=False)
class Comparison(ComparisonResult):
    """What `compare` found.

    Attributes
    ----------
    panels : list of Panel
        The problems, one for every name that was given; a single problem's name is empty.
    cells : list of Cell
        One for every panel, method, stepsize and seed: the whole grid.
    results : dict
        By (panel, method, seed), the `Result` with a lane for every stepsize. Its `steps` are those
        whose models stood at the common moments `times`. In a comparison that was loaded its
        `models` are empty.
    traces : mapping
        By (method, seed); where panels have worker times of their own, those of the first.
    rule : Rule
        How stepsizes were chosen.
    horizon : Horizon
        How far the runs went, and when they were looked at.
    notes : list of str
        How the numbers came about, in sentences.
    origin : dict
        What was asked and of which problem, by which a stored comparison can go on.
    complete : bool
        False if the comparison was interrupted; methods that were not finished are left out.
    grounds : mapping
        By panel, what theory must know of it: constants of the problem, paces of the workers.
    """

    @classmethod
    def load(cls, path: str | Path, *, methods: Any = ()) -> Comparison:
        """Read a finished comparison.

        Parameters
        ----------
        path : str or path
        methods : sequence, optional
            As `compare` takes them, those that are your own or have parts of your own: no file has
            more than their names.

        Raises
        ------
        AsgradError
            If there is none at `path`, it is damaged, or has no such method.
        """
        check_path("Comparison", "path", path)
        recipes = {recipe.label: recipe for recipe in parse_methods("Comparison", methods)}
        return cls(**vars(load_comparison(Path(path).expanduser(), recipes)))

    def save(self, path: str | Path, *, overwrite: bool = False) -> Path:
        """Write results, metrics, traces, figures and a page as a folder; return its path.

        Raises
        ------
        AsgradError
            If there is a run already, unless it is to be overwritten, or it cannot be written.
        """
        check_path("Comparison", "path", path)
        check_flag("Comparison", "overwrite", overwrite)
        target = Path(path).expanduser()
        if is_comparison(target) and not overwrite:
            raise AsgradError(
                f"{target} holds a finished comparison; replace it with overwrite=True, or choose "
                "another name."
            )
        path = write_comparison(self, target, None, self.draw)
        from asgrad import report

        report.write_page_if_available(self, path)
        return path

    def to_frame(self) -> Any:
        """Return the metrics as a pandas frame, tidy: a row a panel, method, stepsize, seed and
        evaluation, the chosen stepsizes marked.

        Raises
        ------
        AsgradError
            If pandas is not installed.
        """
        try:
            import pandas as pd
        except ImportError as error:
            raise AsgradError("to_frame needs pandas: pip install pandas.") from error
        return pd.DataFrame(metrics_table(self))

    def draw(self, folder: Path) -> None:
        """Write convergence.png, delays.png and gantt.png into `folder`, which is made."""
        from asgrad import report

        report.write_figures(self, folder)

    def plot(self) -> Any:
        """Return the curves by step and by time as a matplotlib figure."""
        from asgrad import report

        return report.convergence(self)

    def __str__(self) -> str:
        """The table that the command line shows."""
        from asgrad import report

        return report.table_text(self)

    def __repr__(self) -> str:
        """What it is, in one line."""
        methods = pluralize(len({cell.method for cell in self.cells}), "method")
        seeds = pluralize(len({cell.seed for cell in self.cells}), "seed")
        best = "; ".join(
            f"{panel.name + ': ' if panel.name else ''}best {lines[0].method}"
            for panel in self.panels
            if (lines := summarize_methods(panel, self.cells, self.rule))
        )
        return f"<Comparison of {methods} over {seeds}; {best}; print it>"

    def _repr_html_(self) -> str:
        """The table, for notebooks."""
        from asgrad import report

        return report.table_html(self)


@accepts_deprecated_keywords
def compare(
    problem: Problem | Mapping[str, Problem],
    times: str | AnyTimes | Mapping[str, str | AnyTimes],
    methods: AnyRecipe | Sequence[AnyRecipe],
    *,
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
    out: str | Path | ComparisonWriter | None = None,
    overwrite: bool = False,
    resume: bool = False,
    threads: int | None = None,
    progress: Progress = None,
    force: bool = False,
) -> Comparison:
    """Run every method with every stepsize and seed; choose each method's best stepsize.

    A trace is simulated once per method and seed and serves all stepsizes and problems. To compare
    at equal time, give `until_time`; to compare at equal steps, `steps`. Methods are looked at at
    common moments; one that takes few steps holds its model.

    The best stepsize is the one with the lowest median over the seeds of the median over the last
    window of evaluations, among those at which no seed diverged.

    Parameters
    ----------
    problem : Problem, or mapping of names to problems
        Several problems, with the same number of workers, are compared side by side.
    times : Times or str, or mapping of names to them
        Several are compared side by side, as problems are; of both there must be as many.
    methods : sequence
        Recipes: methods, tuples of a method and parts, `Recipe`s, or texts such as "pure",
        "ringmaster:max_delay=8", "pure+koloskova+clip:0.5"; "shuffled:wait=1|2|5" stands for three.
    stepsizes : sequence of float or "theory", optional
        The grid; by default eight 4^k / L around the stepsize that a method's theorem asks for by L
        and the delays on these workers, or around 1/L where there is no theorem, or no server; then
        half and twice the best of them.
        With "theory" all constants of the problem have a say, and are measured where they are not
        known, L too.
    extra_stepsizes : sequence of float, optional
        Tried beside the grid, as are those that are given to a run on the default grid that goes
        on.
    max_grid_extensions : int >= 0, optional
        By how many stepsizes the grid of a method may grow on either side while its best lies at
        the edge (downwards only where it ends better than it began); by default 6 for the default
        grid, and not at all for stepsizes that are given. With 0 nothing is tried but the grid.
    seeds : int or sequence of int
        How many seeds (0, 1, ...), or which. A seed fixes worker times, choices, rows and noise.
    steps : int, optional
        Server steps.
    until_time : float, optional
        Seconds of virtual time.
    metric : str, optional
        What the stepsize is chosen by: "gradient_norm", "loss", "test_loss", "accuracy", or
        "time_to_target"; by default the problem's own measure, which is the loss for networks and
        else the gradient norm.
    window : float, 0 < window <= 1
        The last share of the evaluations whose median judges a run.
    target : float or sequence of float, optional
        Of the measure that is chosen by. By default what tuned "sync" reaches, or the best method
        where "sync" is not compared or does not gain: 1.25 times its gradient norm; for other
        measures nine tenths of the way from the start.
    evaluations : int >= 1, optional
        At even distances of the limit. By default 60; of a PyTorch module as many as take no longer
        than a run's gradients, 20 to 60.
    out : path, optional
        Write the run to this folder, piece by piece while it is computed; its run.json says what
        was compared and how.
    overwrite : bool
        Replace a comparison that stands in `out`.
    resume : bool
        Go on with the comparison in `out`, interrupted or finished: what stands there is not
        computed again, and its methods, seeds and stepsizes are added to those given here.
    threads : int >= 1, optional
        By default one a core.
    progress : callable or bool, optional
        Called with the share of the work done since the last call; True shows a bar, on a terminal
        or in a notebook.
    force : bool
        Compute also what seems to need more memory than there is, or more than two hours; both are
        guessed from the beginning, and otherwise such a comparison is refused.

    Returns
    -------
    Comparison
        After Ctrl-C, with the methods that were finished and complete=False.

    Raises
    ------
    AsgradError
        If an argument is refused.
    KeyboardInterrupt
        If Ctrl-C came before any method was finished.

    Examples
    --------
    >>> import asgrad as ag
    >>> problem = ag.problems.Tridiagonal(8, n_workers=3)
    >>> found = ag.compare(problem, ag.times.Linear(), ["sync", "pure"], until_time=60, seeds=1)
    >>> found
    <Comparison of 2 methods over 1 seed; best pure; print it>
    """
    bar = progress_context("compare", "comparing", progress)
    for name, flag in {"overwrite": overwrite, "resume": resume, "force": force}.items():
        check_flag("compare", name, flag)
    if resume and out is None:
        raise AsgradError("compare: resume needs out, the run that is to go on.")
    threads = resolve_threads("compare", threads)
    if isinstance(out, ComparisonWriter) or out is None:
        opened: AbstractContextManager[ComparisonWriter | None] = nullcontext(out)
    else:
        check_path("compare", "out", out)
        opened = open_comparison(Path(out).expanduser(), overwrite=overwrite, resume=resume)
    with opened as writer, bar as report_progress:
        stored = writer.metadata if writer else {}
        if evaluations is None:  # a resumed comparison keeps its number of evaluations
            evaluations = stored.get("identity", {}).get("evaluations")

        # Validate and plan.
        plan = make_plan(
            problem,
            times,
            methods,
            grid=(stepsizes, extra_stepsizes, max_grid_extensions),
            seeds=seeds,
            horizon=(steps, until_time, evaluations),
            metric=metric,
            window=window,
            target=target,
            stored=stored.get("asked", {}),
        )
        if not force and not (writer and writer.resume):  # saved results cost nothing
            check_cost(plan, threads)

        # Simulate. The traces give the delays on which the default grids depend.
        traces = simulate_traces(plan, force)
        plan = plan.with_theory_stepsizes(traces)
        origin = {"identity": plan.identity(), "asked": plan.requested()}
        if writer:
            options = {
                "widen": max_grid_extensions,
                "best": metric,
                "window": plan.rule.window,
                "target": None if target is None else np.ravel(target).tolist(),
            }
            digests = trace_digests(first_scenario_traces(traces))
            writer.begin(origin["identity"], origin["asked"], digests, options)

        # Replay and tune.
        pool = ReplayPool(
            plan.problems,
            {recipe.label: recipe for recipe in plan.recipes},
            traces,
            plan.horizon,
            threads,
            cached=writer.cached if writer else {},
            on_result=writer.save_piece if writer else None,
            progress=report_progress,
            force=force,
        )
        theory_inputs = LazyTheoryInputs(plan.scenario_inputs(), traces)
        figures = _tune_and_draw(plan, pool, theory_inputs, writer)
        if not pool.results:
            raise KeyboardInterrupt  # no method had finished

        # Summarize, store and report.
        comparison = Comparison(**vars(summarize(plan, pool, origin, theory_inputs)))
        if writer and comparison.complete:
            _store(comparison, writer, figures)
    return comparison


def _tune_and_draw(
    plan: ComparisonPlan,
    pool: ReplayPool,
    theory_inputs: Mapping[str, TheoryInputs],
    writer: ComparisonWriter | None,
) -> dict[str, bytes]:
    """Run the stepsize search, and meanwhile draw and return the figures that need only traces."""
    figures: dict[str, bytes] = {}

    def draw() -> None:
        if writer and writer.writes_report:
            from asgrad import report

            figures.update(report.draw_traces(first_scenario_traces(pool.traces)))

    with ThreadPoolExecutor(1) as background:
        if writer:  # saving needs them, so compute them concurrently
            background.submit(lambda: list(theory_inputs.values()))
        tune_stepsizes(plan, pool, writer.finished if writer else {}, draw)
    return figures


def _store(comparison: Comparison, writer: ComparisonWriter, figures: dict[str, bytes]) -> None:
    """Write the final folder, with figures and report unless the caller writes its own."""
    from asgrad import report

    if writer.writes_report:
        path = writer.finish(comparison, partial(report.write_figures, comparison, drawn=figures))
        report.write_page_if_available(comparison, path)
    else:
        writer.finish(comparison, Path.mkdir)
