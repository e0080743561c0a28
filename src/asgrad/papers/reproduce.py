"""reproduce: run an experiment of a paper, judge its claims, write both down."""

from __future__ import annotations

import csv
import io
import shlex
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from asgrad._runs.compare_folder import open_run
from asgrad._runs.compare_io import is_begun, is_run
from asgrad._runs.folder import PAPER_FIGURE, SETTINGS, VERDICTS, quoted, unfinished
from asgrad._runs.toml import to_toml
from asgrad._utils.files import write_error, write_text
from asgrad._utils.progress import Progress, progress_context
from asgrad._utils.registry import label, resolve
from asgrad.errors import AsgradError, describe_error
from asgrad.experiments import Comparison, compare
from asgrad.papers.experiment import Compared, Experiment
from asgrad.papers.figure import draw
from asgrad.papers.thread_benchmarks import Runs, Timed, measure_all
from asgrad.papers.verdict import Verdict
from asgrad.report import write_page_if_available
from asgrad.report.figures import as_png


@dataclass(frozen=True, eq=False)
class Reproduction:
    """What an experiment came to.

    Attributes
    ----------
    found : Comparison or Runs
        Runs, of an experiment on real threads.
    verdicts : list of Verdict
        Empty if it was interrupted.
    folder : Path
        Where everything stands; what `ag.Comparison.load` reads, with the settings and verdicts.
    notes : tuple of str
        What was chosen for the user.
    """

    found: Comparison | Runs
    verdicts: list[Verdict]
    folder: Path
    notes: tuple[str, ...] = ()

    @property
    def figure(self) -> Path:
        """Where the figure stands."""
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
    """Run an experiment of a paper; one that was interrupted goes on, one that is there is judged.

    Parameters
    ----------
    experiment : Experiment or str
        As `asgrad paper` lists them; settings can be changed, as in "asgrad:steps=500".
    data : str, optional
        The file, or the name, of the data set that the paper uses. By default bundled data stand
        in.
    out : path, optional
        By default runs/papers/NAME, or NAME-DATA where data are named.
    overwrite : bool
        Begin anew whatever stands there.
    threads, progress
        As of `ag.compare`; an experiment on real threads has its own.

    Raises
    ------
    AsgradError
        If an argument is refused, or what stands in `out` is of other data or settings.
    """
    chosen: Experiment = resolve(
        "reproduce", "experiment", experiment, Experiment, "ag.papers.AsgradFigure()"
    )
    if data is not None and not chosen.data:
        raise AsgradError(f"{chosen.name}: this experiment makes its own data; leave data out.")
    missing = bool(chosen.data) and data is None
    said = f"{chosen.stand_in} stands in for the paper's {chosen.data}, which --data names"
    notes: tuple[str, ...] = (said,) if missing else ()
    if chosen.shorter:
        notes += (f"runs are of {chosen.shorter}: what is judged is this run, not the paper",)
    beside = f"-{Path(urlsplit(data).path).stem}" if data else ""  # or an address
    place = Path(out or Path("runs", "papers", f"{chosen.name}{beside}")).expanduser()
    if isinstance(chosen, Timed):
        return _timed(chosen, data, place, notes, overwrite, progress)
    assert isinstance(chosen, Compared)
    question = chosen.question(data or chosen.stand_in)
    goes_on = not overwrite and (is_run(place) or is_begun(unfinished(place)))
    with open_run(place, overwrite=overwrite, resume=goes_on) as run:
        run.is_shown = False
        found = compare(**question, out=run, threads=threads, progress=progress, force=True)
    if not found.complete:
        return Reproduction(found, [], run.target, notes)
    concluded = chosen.conclude(found, question)
    step = "round" if concluded.by_round else "server step"
    curves = partial(draw, concluded.by_round or found, concluded.curves, step)
    _write(run.target, concluded.draw or curves, _settings(chosen, data), concluded.verdicts)
    write_page_if_available(found, run.target)
    return Reproduction(found, concluded.verdicts, run.target, notes)


def problems_of(folder: Path, panels: Sequence[str], data: str | None = None) -> dict[str, Any]:
    """Return the problems of an experiment that stands in a folder, by panel.

    `data` says where its file is, if it has moved.

    Raises
    ------
    AsgradError
        If its settings are damaged.
    """
    try:
        said = tomllib.loads((folder / SETTINGS).read_text(encoding="utf-8"))
        text = shlex.split(str(said["command"]))[2]
    except (OSError, ValueError, KeyError, IndexError) as error:
        raise AsgradError(f"run {folder} is damaged: {SETTINGS}: {describe_error(error)}.") from error
    chosen = resolve("certify", "experiment", text, Compared, "ag.papers.AsgradFigure()")
    problem = chosen.question(data or said.get("data", ""))["problem"]
    return dict(problem) if isinstance(problem, Mapping) else dict.fromkeys(panels, problem)


def _timed(
    chosen: Timed, data: str | None, place: Path, notes: tuple[str, ...], overwrite: bool,
    progress: Progress,
) -> Reproduction:  # fmt: skip
    """Measure, or go on with it, and judge."""
    settings = _settings(chosen, data)
    with progress_context("reproduce", "measuring", progress) as tell:
        found = measure_all(
            chosen, data or chosen.stand_in, settings, place, overwrite=overwrite, progress=tell
        )
    if not found.complete:
        return Reproduction(found, [], place, notes)
    verdicts = chosen.judge(found)
    _write(place, partial(chosen.draw, found), settings, verdicts, chosen.table(found))
    return Reproduction(found, verdicts, place, notes)


def _write(
    folder: Path, figure: Callable[[], Any], settings: str, verdicts: list[Verdict],
    summed_up: Sequence[dict[str, Any]] = (),
) -> None:  # fmt: skip
    """Write what an experiment leaves beside its numbers."""
    try:
        path = folder / PAPER_FIGURE
        path.parent.mkdir(exist_ok=True)
        for image in as_png(path.stem, figure, dpi=90).values():
            path.write_bytes(image)
        write_text(folder / SETTINGS, settings)
        write_text(folder / VERDICTS, _table(verdicts))
        if summed_up:
            write_text(folder / "summary.csv", _csv(summed_up[0], map(dict.values, summed_up)))
    except OSError as error:
        raise write_error(str(folder), error) from error


def _settings(experiment: Experiment, data: str | None) -> str:
    """Return an experiment's settings as TOML."""
    used = {"data": data or experiment.stand_in} if experiment.data else {}
    command = f"asgrad paper {quoted(label(experiment))}"
    about = {
        "experiment": experiment.name,
        "paper": experiment.reference,
        "command": f"{command} --data {quoted(data)}" if data else command,
    }
    return to_toml({**about, **used, **asdict(experiment)})


def _table(verdicts: list[Verdict]) -> str:
    """Return verdicts as CSV."""
    rows = ([each.claim, each.outcome, each.measured, each.rule] for each in verdicts)
    return _csv(["claim", "verdict", "measured", "rule"], rows)


def _csv(names: Iterable[str], rows: Iterable[Iterable[Any]]) -> str:
    """Return a table as CSV."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows([names, *rows])
    return text.getvalue()
