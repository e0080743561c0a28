"""asgrad train."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from asgrad._runs.config import TrainConfig
from asgrad._utils.registry import command_prefix
from asgrad.cli.options import Config, with_options
from asgrad.cli.output import (
    label,
    print_failures,
    print_notes,
    print_page,
    print_training,
    progress_callbacks,
)
from asgrad.errors import AsgradError

_GO_ON = "go on with: {} train --resume {}"
_AFTER = {
    "interrupted": (_GO_ON, 130),
    "too few workers": (_GO_ON, 1),
    "diverged": ("try a smaller stepsize", 1),
}


@with_options(TrainConfig)
def train(
    options: dict[str, Any],
    config: Config = None,
    resume: Annotated[
        Path | None,
        typer.Option(
            help="Go on with this run from its newest checkpoint; new limits may be set, and where "
            "files are: --data, --test, --x0."
        ),
    ] = None,
) -> None:
    """Run a method on real workers; the run survives crashes and can be replayed bit for bit.

    With --on virtual the workers take the --times that are asked for, in virtual time.

    Without arguments: pure on the bundled digits, softmax split by label over ten threads, for ten
    seconds. The exit code is 130 after Ctrl-C, 1 if the run diverged or lost its workers.
    """
    from asgrad._runs.train_folder import check_training, is_training, resume_training
    from asgrad._runs.train_run import StoredTraining, run_training, save_training
    from asgrad._utils.files import numbered_names
    from asgrad.report import write_page_if_available

    if resume is not None:
        others = sorted(
            {*options, *(["CONFIG"] if config else [])}
            - {"steps", "until_time", "target", "data", "test", "x0"}
        )
        if others:
            raise AsgradError(
                f"train: a resumed run keeps its settings; leave out {', '.join(others)}."
            )
        settings = resume_training(resume, options)
    else:
        settings = TrainConfig.read(config, options)
        if "out" not in settings.model_fields_set:
            out = next(path for path in numbered_names(settings.out) if not is_training(path))
            settings = settings.model_copy(update={"out": str(out)})
        check_training(settings.out)
    built = settings.build_problem()
    print_notes(built)
    with progress_callbacks(settings.method) as callbacks:
        done = run_training(settings, built, resume=resume is not None, **callbacks)
    folder = save_training(done, settings, built)
    print_failures(done)
    stored = StoredTraining.load(folder)
    print_training(label(built), stored)
    write_page_if_available(stored, folder)
    quoted = shlex.quote(str(folder))
    check = f"   Check it: {command_prefix()} verify {quoted}" if done.trace.header.replayable else ""
    print(f"Run: {folder}{check}")
    print_page(folder)
    remedy, code = _AFTER.get(done.status, ("", 0))
    if remedy:
        print(f"asgrad: {done.status}; {remedy.format(command_prefix(), quoted)}", file=sys.stderr)
        raise typer.Exit(code)
