"""A comparison on disk; what is computed is never computed again, whatever ends the process.

runs/NAME/             config.toml  results.parquet  metrics.parquet  run.json  traces/  figures/
runs/NAME-unfinished/  config.toml  run.json  pieces/    (until the comparison ends)
"""

from __future__ import annotations

import shutil
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

from asgrad._runs.compare_io import (
    COMPARISON,
    KIND,
    SCHEMA_VERSION,
    is_comparison,
    is_unfinished_comparison,
    read_comparison_metadata,
    read_results,
    write_comparison,
    write_piece,
)
from asgrad._runs.folder import (
    CONFIG,
    METADATA,
    PIECES,
    check_config,
    check_name,
    final_path,
    lock_folder,
    quoted,
    reject_symlinks,
    remove_unfinished,
    unfinished_path,
    write_config,
    write_metadata,
)
from asgrad._runs.keys import Key
from asgrad._runs.results import ComparisonResult
from asgrad._runs.train_folder import is_unfinished_training
from asgrad._utils.files import check_target, numbered_names, write_error
from asgrad._utils.registry import command_prefix
from asgrad.engine.replay import Result
from asgrad.errors import AsgradError
from asgrad.problems.fingerprint import difference

DEFAULT_FOLDER = "runs/compare"
"""Where a comparison goes that is given no folder: there, or under this name and a number."""
_PARTS = (CONFIG, METADATA, PIECES)
"""What is asgrad's in the folder of a comparison that has not ended."""


@dataclass
class ComparisonWriter:
    """Where a comparison goes while it is computed, and in the end."""

    target: Path
    working: Path
    resume: bool
    config: dict[str, Any] | None
    """What config.toml says; in Python only if the command line has begun the comparison."""
    cached: dict[Key, Result] = field(default_factory=dict)
    """What stands there already."""
    finished: dict[Key, Result] = field(default_factory=dict)
    """Of that, what the comparison held when it last ended."""
    metadata: dict[str, Any] = field(default_factory=dict)
    """What was asked before."""
    from_cli: bool = False
    """Whether the command line computes it, not Python."""
    replaces: bool = False
    """Whether what stands at the target is another comparison, which this one overwrites."""
    was_unfinished: bool = False
    """Whether it goes on from a folder that was unfinished before, which stays in any case."""
    writes_report: bool = True
    """Whether `compare` writes figures and page; an experiment of a paper has its own."""
    _pieces: Iterator[int] = field(default_factory=count)

    def begin(
        self,
        identity: dict[str, Any],
        asked: dict[str, Any],
        played: dict[str, str],
        said: dict[str, Any],
    ) -> None:
        """Note what is to be computed; refuse to go on with anything else.

        Raises
        ------
        AsgradError
            If what is resumed is of another problem, other times or another limit, or one of its
            methods makes other decisions now.
        """
        if self.resume:
            _check_identity(self.target, self.metadata["identity"], identity)
            for name, before in self.metadata.get("played", {}).items():
                if played.get(name, before) != before:
                    raise AsgradError(
                        f"compare: {self.target} cannot go on: {name} makes other decisions than "
                        "it did there; what was computed is not its own. Give it another name."
                    )
        facts = {
            "kind": KIND,
            "schema_version": SCHEMA_VERSION,
            "complete": False,
            "replaces": self.replaces,
            "identity": identity,
            "asked": asked,
            "played": played,
        }
        if self.config:  # with what the run that goes on had before
            seeds, count = asked["seeds"], len(asked["seeds"])
            self.config.update(
                methods=asked["methods"],
                stepsizes=asked["stepsizes"],
                extra_stepsizes=asked["extra"] or None,
                seeds=count if seeds == list(range(count)) else seeds,
                **said,
            )
        try:
            if not self.resume:  # of what is overwritten; not before the question is accepted
                shutil.rmtree(self.working / PIECES, ignore_errors=True)
            (self.working / PIECES).mkdir(exist_ok=True)
            if self.config:
                write_config(self.working, self.config)
            write_metadata(self.working, facts)
        except OSError as error:
            raise write_error(str(self.working), error) from error

    def save_piece(self, key: Key, result: Result) -> None:
        """Write what was computed, at once."""
        folder = self.working / PIECES
        path = next(p for i in self._pieces if not (p := folder / f"{i:05}.parquet").exists())
        try:
            write_piece(path, key, result)
        except OSError as error:
            raise AsgradError(f"{write_error(str(path), error)} {self.resume_hint}") from error

    def finish(self, comparison: ComparisonResult, draw: Callable[[Path], None]) -> Path:
        """Write the whole run in the place where it belongs; return that."""
        try:
            self.target = write_comparison(
                comparison, self.target, self.config, draw, elsewhere=True
            )
        except AsgradError as error:
            raise AsgradError(f"{error} {self.resume_hint}") from error
        remove_unfinished(self.working, self.target, _PARTS)
        return self.target

    @property
    def resume_hint(self) -> str:
        """How an interrupted comparison goes on, in words."""
        if not (self.was_unfinished or any((self.working / PIECES).glob("*.parquet"))):
            return "Nothing was computed yet."
        if not self.writes_report:
            return "What was computed is kept; the same command goes on."
        if not self.from_cli:
            return (
                f"What was computed is kept; go on with resume=True and out={str(self.target)!r}."
            )
        again = f"{command_prefix()} compare --resume {quoted(self.target)}"
        return f"What was computed is kept; go on with: {again}"


@contextmanager
def open_comparison(
    path: str | Path | None,
    *,
    config: dict[str, Any] | None = None,
    overwrite: bool = False,
    resume: bool = False,
) -> Iterator[ComparisonWriter]:
    """Give the folder of a comparison that begins or goes on; one that begins vanishes again if
    nothing is computed.

    Raises
    ------
    AsgradError
        If a run of that name is there and is neither to be overwritten nor to go on, another
        process works at it, or nothing can be written there.
    """
    if resume and overwrite:
        raise AsgradError("compare: a run goes on or is overwritten, not both; leave one out.")
    made = [p for p in Path(DEFAULT_FOLDER if path is None else path).parents if not p.exists()]
    target = _fresh() if path is None else Path(path)
    if resume:
        target = final_path(target)  # its unfinished folder may be named as well
    working = unfinished_path(target)
    if path is not None:
        _check_place(target, working, overwrite, resume)
    try:
        working.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise write_error(str(working), error) from error
    with lock_folder(working):
        from_cli = config is not None
        run = ComparisonWriter(
            target, working, resume, config, from_cli=from_cli, replaces=overwrite
        )
        run.was_unfinished = resume and is_unfinished_comparison(working)
        try:
            if path is not None:  # again: another process may have ended it meanwhile
                _check_place(target, working, overwrite, resume)
            if resume:
                run.metadata = read_comparison_metadata(
                    working if is_unfinished_comparison(working) else target
                )
                run.replaces = bool(run.metadata.get("replaces"))
                # What an overwriting comparison was to replace is none of its own.
                if not run.replaces:
                    run.finished = read_results(target, skip_damaged=True)
                run.cached = read_results(working, run.finished, skip_damaged=True)
                run.config = config or _config_of(working, target)
            yield run
        finally:
            if not run.was_unfinished and not any((working / PIECES).glob("*.parquet")):
                _remove_unused(working, made)


def _config_of(*folders: Path) -> dict[str, Any] | None:
    """Return the settings in the first of some folders that has them; None if none has."""
    for folder in folders:
        with suppress(AsgradError):  # not there, or damaged
            return tomllib.loads(check_config(folder, "compare").read_text(encoding="utf-8"))
    return None


def _remove_unused(working: Path, made: list[Path]) -> None:
    """Remove the folder of a comparison of which nothing was computed, and those made for it."""
    if working.is_symlink() or is_unfinished_training(working):
        return  # none of ours
    shutil.rmtree(working / PIECES, ignore_errors=True)
    with suppress(OSError):  # something else is in it
        for path in (working / CONFIG, working / METADATA, *working.glob(".*.writing")):
            path.unlink(missing_ok=True)
        for folder in (working, *made):
            folder.rmdir()


def _check_place(target: Path, working: Path, overwrite: bool, resume: bool) -> None:
    """Refuse a place that holds what must not be lost, or holds nothing to go on from."""
    check_name(target)
    check_target(
        target, COMPARISON, overwrite=True
    )  # what is there is refused below, in more words
    reject_symlinks(_PARTS, working)
    if is_unfinished_training(working):
        raise AsgradError(f"{working} is of a training that was not finished; choose another name.")
    begun = is_unfinished_comparison(working)
    if resume:
        if not begun and not is_comparison(target):
            raise AsgradError(f"no comparison of asgrad at {target}; nothing to resume.")
    elif not overwrite and (begun or is_comparison(target)):
        what = "a comparison that was not finished" if begun else "a finished comparison"
        raise AsgradError(
            f"{target} holds {what}: add to it with --resume {quoted(target)} (resume=True), "
            "replace it with --overwrite (overwrite=True), or choose another name."
        )


def _fresh() -> Path:
    """Return a name at which nothing stands, and reserve it for this process."""
    for path in numbered_names(DEFAULT_FOLDER):
        working = unfinished_path(path)
        if path.exists() or working.exists():
            continue
        try:
            working.parent.mkdir(parents=True, exist_ok=True)
            working.mkdir()
        except FileExistsError:  # another process was quicker
            continue
        except OSError as error:
            raise write_error(str(working), error) from error
        return path
    raise AssertionError("unreachable")


def _check_identity(target: Path, before: dict[str, Any], now: dict[str, Any]) -> None:
    """Refuse to mix runs of different problems, times or limits."""
    found = ""
    for name in dict.fromkeys([*before["problems"], *now["problems"]]):
        old, new = before["problems"].get(name), now["problems"].get(name)
        if old is None or new is None:
            found = found or f"other problems than {', '.join(now['problems'])}"
        else:
            found = found or difference(old, new)
    rest = [{k: str(v) for k, v in said.items() if k != "problems"} for said in (before, now)]
    found = found or difference(*rest)
    if found:
        raise AsgradError(
            f"compare: {target} cannot go on: what stands there is of a run with {found}; what was "
            "computed would not compare. Choose another name for this one: --out NAME (out=...)."
        )


def stored_config(path: str | Path) -> Path:
    """Return the config.toml of a comparison, finished or not.

    Raises
    ------
    AsgradError
        If there is none.
    """
    target = final_path(Path(path))
    beside = unfinished_path(target)
    for folder, stands in (
        (beside, is_unfinished_comparison(beside)),
        (target, is_comparison(target)),
    ):
        if stands:
            read_comparison_metadata(folder)  # of another version, say
            if not (folder / CONFIG).is_file():
                raise AsgradError(
                    f"the comparison at {path} has no {CONFIG}: it is one of Python, and goes on "
                    f"there, with resume=True and out={str(path)!r}."
                )
            return check_config(folder, "compare")
    raise AsgradError(f"no comparison of asgrad at {path}; nothing to resume.")


def reject_unfinished_comparison(path: Path) -> None:
    """Raise if `path` is the name or the folder of a comparison that was not finished."""
    target = final_path(path)
    folder = unfinished_path(target)
    if not is_unfinished_comparison(folder):
        return
    n_pieces = len(list((folder / PIECES).glob("*.parquet")))
    raise AsgradError(
        f"{target} was not finished, {n_pieces} of its replays are kept; go on with it: "
        f"{command_prefix()} compare --resume {quoted(target)}."
    )
