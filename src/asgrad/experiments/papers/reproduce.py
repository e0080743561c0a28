"""Entry point that runs a paper experiment and saves its verdicts, settings and figure."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from asgrad._base.encoding import printable
from asgrad._base.files import explain_write_errors, write_text
from asgrad._base.migrations.papers import complete_settings
from asgrad._base.progress import Progress, progress_context, public_call
from asgrad._base.spec_parser import resolve
from asgrad._display.figures import as_png
from asgrad._runs.folder import PAPER_FIGURE, PIECES, SETTINGS, VERDICTS, unfinished_path
from asgrad.errors import AsgradError
from asgrad.experiments import Comparison
from asgrad.experiments.comparison import outdated
from asgrad.experiments.comparison.comparison import run_comparison
from asgrad.experiments.comparison.running.backends import BackendOptions
from asgrad.experiments.comparison.settings import GRID, ComparisonSettings
from asgrad.experiments.comparison.storage.files import (
    find_comparison,
    is_comparison,
    is_unfinished_comparison,
    read_comparison_metadata,
)
from asgrad.experiments.comparison.storage.folder import open_comparison
from asgrad.experiments.comparison.views.page import write_comparison_page
from asgrad.experiments.papers.description import (
    add_caption,
    describe_setting,
    find_title,
    format_heading,
)
from asgrad.experiments.papers.experiment import ComparisonExperiment, Experiment
from asgrad.experiments.papers.harness.curve_figure import draw_comparison
from asgrad.experiments.papers.harness.final_values import describe_tuning
from asgrad.experiments.papers.harness.multi_run import (
    MeasuredRuns,
    MultiRunExperiment,
    measure_all,
)
from asgrad.experiments.papers.harness.stored_settings import (
    adopt_settings,
    find_settings,
    format_settings,
    read_settings,
)
from asgrad.experiments.papers.summary import format_verdict, wrap
from asgrad.experiments.papers.verdict import MEASUREMENT_COLUMNS, Verdict, measurement_rows

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_STORED_NOTE = "using the stored run's {}; pass --overwrite to start again"


@dataclass(frozen=True, eq=False)
class Reproduction:
    """Result of `reproduce`.

    Attributes
    ----------
    found : Comparison or MeasuredRuns
        The underlying results; `MeasuredRuns` for an experiment that is not a comparison.
    verdicts : list of Verdict
        One verdict per claim; empty if the run was interrupted.
    folder : Path
        Run folder with the settings and verdicts. For a comparison, `ag.Comparison.load` reads it.
    notes : tuple of str
        Caveats, such as a substituted dataset, a shortened run or a failed tuning.
    substitute : str
        The data, as in "breast-cancer instead of w7a", unless their name is that of the
        experiment's dataset.
    title : str
        Title of the paper. For an unknown paper, it is the experiment's `reference`.
    setting : str
        One sentence on the problem and the workers. For a user-defined experiment, it is the first
        line of the docstring.
    """

    found: Comparison | MeasuredRuns[Any] = field(repr=False)
    verdicts: list[Verdict]
    folder: Path
    notes: tuple[str, ...] = ()
    substitute: str = field(default="", kw_only=True)
    title: str = field(default="", kw_only=True)
    setting: str = field(default="", kw_only=True)

    @printable
    def __str__(self) -> str:
        """Return the heading, the notes and one entry per claim, as `asgrad paper` prints them."""
        heading = format_heading(self.title, self.setting)
        notes = "\n".join(wrap(f"note: {note}") for note in self.notes)
        entries = [format_verdict(verdict, self.substitute) for verdict in self.verdicts]
        state = "" if self.found.complete else " (interrupted)"
        return "\n\n".join(filter(None, [heading, notes, *entries, f"Run: {self.folder}{state}"]))

    @property
    def figure(self) -> Path:
        """Path of the figure."""
        return self.folder / PAPER_FIGURE


def reproduce(
    experiment: str | Experiment,
    *,
    data: str | None = None,
    out: str | Path | None = None,
    overwrite: bool = False,
    threads: int | None = None,
    progress: Progress = None,
) -> Reproduction:
    """Run a paper experiment and check its claims.

    Unless the experiment is `based_on` the full text of its paper, the claims are ours.

    An interrupted run is resumed. For a finished run, only the verdicts and the figure are
    recomputed. Settings that are not given, and `data`, are those of the stored run. In an
    `Experiment` object, a setting counts as given if it differs from its default. A comparison
    never drops seeds.

    Parameters
    ----------
    experiment : Experiment or str
        An experiment, or a name listed by `asgrad paper` with optional settings, such as
        "asgrad:steps=500".
    data : str, optional
        Path or name of the paper's dataset. By default, a bundled dataset or Fashion-MNIST is used.
    out : path, optional
        Run folder. Defaults to runs/papers/NAME, or runs/papers/NAME-DATA if `data` is given.
        The setting `seed=N` appends "-seedN".
    overwrite : bool
        Replace an existing run instead of resuming it.
    threads : int, optional
        Number of replay threads, as in `ag.compare`. Experiments that are not comparisons
        ignore it.
    progress : bool or callable, optional
        Progress display, as in `ag.compare`.

    Returns
    -------
    Reproduction
        The results, the verdicts and the run folder.

    Raises
    ------
    AsgradError
        If an argument is invalid, or if `out` contains a run with different data or settings.
    """
    selected: Experiment = resolve(
        "reproduce", "experiment", experiment, Experiment, "asgrad.papers.AsgradFigure()"
    )
    if data is not None and not selected.data:
        raise AsgradError(
            f"{selected.name}: this experiment makes its own data, got data={data!r}; omit --data."
        )
    suffix = f"-{Path(urlsplit(data).path).stem}" if data else ""  # data may be a URL
    suffix += f"-seed{selected.seed}" if selected.seed else ""
    folder = Path(out or Path("runs", "papers", f"{selected.name}{suffix}")).expanduser()
    given = _find_given(selected, experiment)
    adopted: list[str] = []
    stored = {} if overwrite else _read_own_settings(selected, folder)
    if stored:
        selected, adopted = adopt_settings(selected, stored, given)
        if data is None and stored.get("data", selected.stand_in) != selected.stand_in:
            data = str(stored["data"])
            adopted.append(f"data={data}")
    notes = _make_notes(selected, data, adopted)
    with public_call(progress):
        if isinstance(selected, MultiRunExperiment):
            result = _reproduce_run_by_run(selected, data, folder, notes, overwrite, progress)
        else:
            assert isinstance(selected, ComparisonExperiment)
            result = _reproduce_comparison(
                selected, data, folder, notes, overwrite, progress, threads=threads, given=given
            )
    setting = describe_setting(selected, _get_data_name(selected, data))
    return replace(result, title=find_title(selected), setting=setting)


def _find_given(experiment: Experiment, spec: object) -> set[str]:
    """Return the settings that differ from their defaults, or that the string `spec` names."""
    named = re.findall(r"(\w+)\s*=", spec) if isinstance(spec, str) else []
    changed = (f.name for f in fields(experiment) if getattr(experiment, f.name) != f.default)
    return {*named, *changed}


def _read_own_settings(experiment: Experiment, folder: Path) -> dict[str, Any]:
    """Return the settings of the run in `folder`, or {} if it holds no run of `experiment`."""
    path = find_settings(folder)
    if not path.is_file():
        has_replays = path.parent.name == PIECES and any(path.parent.glob("*.parquet"))
        return complete_settings(experiment.name, {}) if has_replays else {}
    stored = read_settings(path)
    return stored if stored.get("experiment") == experiment.name else {}


def _make_notes(experiment: Experiment, data: str | None, adopted: list[str]) -> tuple[str, ...]:
    """Return the caveats of a run that has `adopted` these settings from the stored one."""
    notes = [experiment.note] if experiment.note else []
    if experiment.data and data is None and experiment.data != experiment.stand_in:
        notes.append(
            f"using {experiment.stand_in} instead of {experiment.data}; pass --data to change this"
        )
    if experiment.shorter:
        notes.append(f"shortened to {experiment.shorter}; the verdicts apply to this run only")
    if adopted:
        notes.append(_STORED_NOTE.format(", ".join(adopted)))
    return tuple(notes)


def _get_data_name(experiment: Experiment, data: str | None) -> str:
    """Return the name of the dataset of a run, without its folder or host."""
    return Path(urlsplit(data).path).name if data else experiment.stand_in


def _describe_substitute(experiment: Experiment, data: str | None) -> str:
    """Return `Reproduction.substitute` for a run of `experiment` on `data`."""
    name = _get_data_name(experiment, data)
    names = (name, experiment.data, *experiment._other_data)
    used, *originals = (re.sub(r"[\W_]", "", text.lower()) for text in names)
    is_original = any(original in used for original in originals)
    return "" if is_original else f"{name} instead of {experiment.data}"


def _reproduce_comparison(
    selected: ComparisonExperiment,
    data: str | None,
    folder: Path,
    notes: tuple[str, ...],
    overwrite: bool,
    progress: Progress,
    *,
    threads: int | None,
    given: Collection[str],
) -> Reproduction:
    """Run or resume an experiment that is one comparison, and save its verdicts."""
    question = selected.question(data or selected.stand_in)
    resume = not overwrite and (
        is_comparison(folder) or is_unfinished_comparison(unfinished_path(folder))
    )
    stored = read_comparison_metadata(find_comparison(folder) or folder)["asked"] if resume else {}
    if count := _get_seeds_to_keep(selected, stored, "seeds" in given):
        notes += (_STORED_NOTE.format(f"seeds={count}"),)
        selected = replace(selected, seeds=count)  # type: ignore[call-arg]
        question["seeds"] = count
    settings = format_settings(selected, data)
    requested = ComparisonSettings(**question, protocol=GRID, seed=selected.seed or None)
    if is_final := resume and outdated.is_final(folder):
        comparison = outdated.repeat("paper", folder, requested)
    else:
        backend = BackendOptions("compare", threads=threads)
        bar = progress_context("compare", "comparing", progress)
        with open_comparison(folder, overwrite=overwrite, resume=resume) as run, bar as advance:
            run.writes_report = False
            saving = _with_saving(advance, run.working / PIECES / SETTINGS, settings)
            comparison = run_comparison(requested, run, backend, saving, force=True)
        folder = run.target
    if not comparison.complete:
        return Reproduction(comparison, [], folder, notes)
    conclusion = selected.conclude(comparison, question)
    step = "round" if conclusion.by_round else "server step"
    curves = partial(draw_comparison, conclusion.by_round or comparison, conclusion.curves, step)
    substitute = _describe_substitute(selected, data)
    notes = (*describe_tuning(conclusion.by_round or comparison), *notes, *conclusion.notes)
    result = Reproduction(comparison, conclusion.verdicts, folder, notes, substitute=substitute)
    if not is_final:
        _write_outputs(selected, result, conclusion.draw or curves, settings)
        write_comparison_page(comparison, folder)
    return result


def _with_saving(
    advance: Callable[[float], None] | None, path: Path, settings: str
) -> Callable[[float], None]:
    """Return a progress callback that saves `settings` once the comparison has accepted them."""

    @cache
    def save() -> None:
        with suppress(OSError):  # saving a replay reports a full disk
            write_text(path, settings)

    def report(fraction: float) -> None:
        save()
        if advance:
            advance(fraction)

    return report


def load_problems(
    folder: Path, scenarios: Sequence[str], data: str | None = None
) -> dict[str, Any]:
    """Return the problems of a saved experiment, by scenario.

    Parameters
    ----------
    folder : Path
        The run folder.
    scenarios : sequence of str
        Names of the scenarios.
    data : str, optional
        New path of the dataset, if it has moved.

    Raises
    ------
    AsgradError
        If the settings file is damaged.
    """
    settings = read_settings(folder / SETTINGS)
    name = settings["experiment"]
    default = resolve(
        "certify", "experiment", name, ComparisonExperiment, "asgrad.papers.AsgradFigure()"
    )
    experiment, _ = adopt_settings(default, settings)
    problem = experiment.question(data or settings.get("data", ""))["problem"]
    return dict(problem) if isinstance(problem, Mapping) else dict.fromkeys(scenarios, problem)


def _get_seeds_to_keep(experiment: Experiment, requests: Mapping[str, Any], is_given: bool) -> int:
    """Return the number of seeds in the stored `requests` if it overrides `seeds`, or else 0.

    A comparison never drops seeds. A default that has grown must not extend an earlier run, whose
    settings file may be missing or lack `seeds`.
    """
    stored = requests.get("seeds", [])
    if stored and (requests.get("seed") or 0) != experiment.seed:
        raise AsgradError(
            "reproduce: the setting seed must be that of the stored run, got "
            f"{experiment.seed}; choose another folder with --out, or pass --overwrite."
        )
    count = getattr(experiment, "seeds", len(stored))
    return len(stored) if count < len(stored) or (count > len(stored) and not is_given) else 0


def _reproduce_run_by_run(
    experiment: MultiRunExperiment[Any],
    data: str | None,
    folder: Path,
    notes: tuple[str, ...],
    overwrite: bool,
    progress: Progress,
) -> Reproduction:
    """Run or resume an experiment that consists of separate runs, and save its verdicts."""
    settings = format_settings(experiment, data)
    with progress_context("reproduce", "measuring", progress) as advance:
        runs = measure_all(
            experiment,
            data or experiment.stand_in,
            settings,
            folder,
            overwrite=overwrite,
            progress=advance,
        )
    if not runs.complete:
        return Reproduction(runs, [], folder, notes)
    substitute = _describe_substitute(experiment, data)
    result = Reproduction(runs, experiment.judge(runs), folder, notes, substitute=substitute)
    draw = partial(experiment.draw, runs)
    _write_outputs(experiment, result, draw, settings, experiment.table(runs))
    return result


def _write_outputs(
    experiment: Experiment,
    result: Reproduction,
    figure: Callable[[], Figure],
    settings: str,
    summary: Sequence[dict[str, Any]] = (),
) -> None:
    """Write the figure, settings, verdicts, measurements and optional summary table."""
    folder = result.folder
    verdicts = result.verdicts
    with explain_write_errors(folder):
        path = folder / PAPER_FIGURE
        path.parent.mkdir(exist_ok=True)
        for image in as_png(path.stem, lambda: add_caption(figure(), experiment), dpi=90).values():
            path.write_bytes(image)
        write_text(folder / SETTINGS, settings)
        columns = ("claim", "verdict", "measured", "rule", "source", "substitute")
        rows = (
            [v.claim, v.status, v.measured, v.rule, v.source, result.substitute] for v in verdicts
        )
        write_text(folder / VERDICTS, _format_csv(columns, rows))
        measurements = _format_csv(MEASUREMENT_COLUMNS, measurement_rows(verdicts))
        write_text(folder / "measurements.csv", measurements)
        if summary:
            write_text(folder / "summary.csv", _format_csv(summary[0], map(dict.values, summary)))


def _format_csv(names: Iterable[str], rows: Iterable[Iterable[Any]]) -> str:
    """Return the column `names` and the `rows` as CSV text."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows([names, *rows])
    return text.getvalue()
