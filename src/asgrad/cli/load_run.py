"""The run that a command is given: its trace and its problem, however it was recorded."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

from asgrad._runs.config import ProblemConfig
from asgrad.cli.output import print_notes
from asgrad.errors import AsgradError

_MOVED = {"data", "test", "x0"}
"""What may be said of any run: where files are now."""


class Recorded(NamedTuple):
    """A run that can be computed again."""

    trace: Any
    problem: Any
    stepsize: float | None
    """With which it was made; None for a simulation."""
    dtype: str | None
    """In which it was computed; None: the problem's own."""


def recorded(
    command: str,
    path: Path,
    config: Path | None,
    options: dict[str, Any],
    *,
    with_norms: bool = False,
) -> Recorded:
    """Read a trace, or a run that train wrote, and build its problem; print what it notes.

    The problem is that of the run in which the trace lies, or of `config`, else the default of
    train; where `path` is a trace, what is `options` overrides it. `with_norms`: evaluations of
    networks compute ∇f too.
    """
    from asgrad._runs.compare_io import is_comparison
    from asgrad._runs.elastic_folder import reject_elastic_run
    from asgrad._runs.flower_folder import is_flower_run
    from asgrad._runs.train_folder import is_training, reject_unfinished_training
    from asgrad._runs.train_run import StoredTraining, requested_dtype
    from asgrad.trace import Trace
    from asgrad.trace.parquet import is_trace

    reject_elastic_run(path)
    within = path.absolute().parent
    if is_flower_run(path) or (is_flower_run(within) and config is None and not options):
        raise AsgradError(
            f"{command}: {path} is of ag.Flower, whose data are at its clients; verify replays "
            "what they delivered. For its trace on another problem give that, with --problem."
        )
    is_what_if = is_trace(path)
    norms = {"gradient_norm": True} if with_norms else {}
    if config is None:  # the run that a trace lies in knows the problem
        beside = within.parent / "config.toml"
        if path.name == "trace" and is_training(within):
            if options.keys() - _MOVED:  # another problem, which in all else is the run's
                config = within / "config.toml"
            else:
                path = within
        elif within.name == "traces" and is_trace(path):
            if beside.exists():
                config = beside
            elif is_comparison(within.parent) and not options:
                raise AsgradError(
                    f"{command}: {path} lies in a run of Python, or of a paper, which names no "
                    "problem; say which it is, with --config or options such as --data."
                )
    if is_training(path):
        refuse_other_problem(command, path, config, options)
        stored = StoredTraining.load(path)
        problem = stored.config.model_copy(update={**options, **norms}).build_problem()
        if options and not is_what_if:
            check_moved(command, path, stored.metadata["problem"], problem)
        print_notes(problem)
        return Recorded(stored.trace, problem, stored.stepsize, requested_dtype(stored.config))
    if not is_trace(path):
        reject_unfinished_training(path)
    trace = Trace.load(path)
    options = {**options, **norms, "workers": trace.n_workers}
    problem = ProblemConfig.read(config, options).build_problem()
    print_notes(problem)
    return Recorded(trace, problem, None, None)


def check_moved(command: str, path: Path, then: dict[str, str], problem: Any) -> None:
    """Refuse files that are said to have moved, and make another problem than the run's."""
    from asgrad.problems.fingerprint import difference, fingerprint

    if text := difference(then, fingerprint(problem)):
        raise AsgradError(
            f"{command}: {path} is of a run with {text}; --data, --test and --x0 say where its "
            "files have moved. For another problem give a trace of the run in its place."
        )


def refuse_other_problem(
    command: str, path: Path, config: Path | None, options: dict[str, Any]
) -> None:
    """Refuse a problem for a run that has its own."""
    if config is not None or options.keys() - _MOVED:
        raise AsgradError(
            f"{command}: {path} names its own problem; of --config and the options of the "
            "problem only --data, --test and --x0 may be given, where files have moved."
        )
