"""Loading of the trace and the problem that `replay` and `certify` work on."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from asgrad._runs.config import ProblemConfig
from asgrad._runs.config_paths import FILE_KEYS
from asgrad.errors import AsgradError

if TYPE_CHECKING:
    from asgrad.problems import Problem
    from asgrad.trace import Trace


class Recording(NamedTuple):
    """A trace with everything needed to replay it."""

    trace: Trace
    problem: Problem
    config: ProblemConfig
    """Configuration from which the problem was built."""
    stepsize: float | None
    """Stepsize of the training run; None for a simulation."""
    dtype: str | None
    """Floating-point type of the training run; None for the problem's default."""


def load_recording(
    command: str,
    path: Path,
    config: Path | None,
    options: dict[str, Any],
    *,
    with_norms: bool = False,
) -> Recording:
    """Load a trace or a training run, and build its problem.

    Parameters
    ----------
    command : str
        Name of the command, for error messages.
    path : Path
        Folder of a trace or of a training run.
    config : Path, optional
        TOML file that describes the problem. By default, the problem is that of the run that
        contains the trace, or else the default problem of `train`.
    options : dict
        Typed problem options. They override the problem of a trace. With a training run, they may
        only give new locations of its files.
    with_norms : bool
        Whether neural networks also evaluate the gradient norm.

    Returns
    -------
    Recording
    """
    from asgrad._run_kinds import find_reader
    from asgrad.experiments.comparison.storage.files import is_comparison
    from asgrad.trace import Trace
    from asgrad.trace.parquet import is_trace
    from asgrad.training.run_folder import TRAINING, reject_unfinished_training
    from asgrad.training.stored_run import StoredTraining

    parent, reader = path.absolute().parent, find_reader(path, needs_trace=True)
    if reader is None and config is None and not options:
        reader = find_reader(parent)
    if reader and reader.data_holders:
        raise AsgradError(
            f"{command}: {path} is from a {reader.kind.name} run, whose data stays on its "
            f"{reader.data_holders}. Check it with asgrad verify, or pass its trace and --problem "
            "to use another problem."
        )
    is_bare_trace = is_trace(path)
    norms = {"gradient_norm": True} if with_norms else {}
    read: Callable[..., ProblemConfig] = ProblemConfig.read
    if config is None:  # take the problem from the run that contains the trace
        comparison_config = parent.parent / "config.toml"
        if path.name == "trace" and TRAINING.is_at(parent):
            if options.keys() - FILE_KEYS:  # a variation of the run's problem
                config, read = parent / "config.toml", ProblemConfig.read_as_used
            else:
                path = parent
        elif parent.name == "traces" and is_trace(path):
            if comparison_config.exists():
                config = comparison_config
            elif is_comparison(parent.parent) and not options:
                raise AsgradError(
                    f"{command}: {path} belongs to a run from Python or asgrad paper, which does "
                    "not store its problem; give it with --config or options such as --data."
                )
    if TRAINING.is_at(path):
        reject_problem_options(command, path, config, options)
        stored = StoredTraining.load(path)
        run_config = stored.config.model_copy(update={**options, **norms})
        problem = run_config.build_problem()
        if options and not is_bare_trace:
            check_same_problem(command, path, stored.metadata["problem"], problem)
        return Recording(
            stored.trace, problem, run_config, stored.stepsize, run_config.requested_dtype
        )
    if not is_trace(path):
        reject_unfinished_training(path)
    trace = Trace.load(path)
    settings = read(config, {**options, **norms, "workers": trace.n_workers})
    return Recording(trace, settings.build_problem(), settings, None, None)


def check_same_problem(
    command: str, path: Path, stored_fingerprint: dict[str, str], problem: Problem
) -> None:
    """Raise if `problem`, built from relocated files, differs from that of the run at `path`."""
    from asgrad.problems.fingerprint import difference, fingerprint
    from asgrad.problems.rereading import match_fingerprint

    match_fingerprint(problem, stored_fingerprint)
    # A command may evaluate the gradient norm, with another kernel, although the run did not.
    stored = {key: value for key, value in stored_fingerprint.items() if key != "kernels"}
    if text := difference(stored, fingerprint(problem), is_training=True):
        raise AsgradError(
            f"{command}: {path} was run with {text}; --data, --test and --x0 only give new "
            "locations of its files. To change the problem, pass a trace of the run instead."
        )


def reject_problem_options(
    command: str, path: Path, config: Path | None, options: dict[str, Any]
) -> None:
    """Raise if a config file or an option would change the problem of the run at `path`."""
    if config is not None or options.keys() - FILE_KEYS:
        raise AsgradError(
            f"{command}: {path} stores its problem; remove --config and the problem options, "
            "except --data, --test and --x0 for files that have moved."
        )
