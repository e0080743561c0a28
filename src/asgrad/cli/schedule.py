"""asgrad schedule."""

from __future__ import annotations

import os
from typing import Annotated, Any

import typer

from asgrad._runs.config import ProblemConfig
from asgrad._utils.registry import command_prefix
from asgrad.cli.certificates import promised
from asgrad.cli.options import Config, Out, Overwrite, numbers, with_options
from asgrad.cli.output import label, print_notes, print_schedules
from asgrad.errors import AsgradError, DivergedError, short_repr

_RULES = "norm-bounded:beta=1 norm-bounded:beta=0.5 norm-bounded:beta=0 variance-bounded"
_SECONDS = "1,2,3"
_EVALUATIONS = 50


@with_options(ProblemConfig)
def schedule(
    options: dict[str, Any],
    config: Config = None,
    *,
    rules: Annotated[str, typer.Option(help="Who may go on when; joined by spaces.")] = _RULES,
    stepsize: Annotated[float, typer.Option(help="γ of all.")] = 0.1,
    steps: Annotated[int, typer.Option(help="Rounds.")] = 200,
    layers: Annotated[
        int | None, typer.Option(help="Into how many the model is cut, if not by its tensors.")
    ] = None,
    seconds: Annotated[
        str,
        typer.Option(help="Those of a forward pass, a backward pass, an average."),
    ] = _SECONDS,
    times: Annotated[
        str, typer.Option(help="By what workers' seconds are multiplied, e.g. gamma.")
    ] = "fixed",
    seed: Annotated[int, typer.Option(help="Fixes rows, noise and random times.")] = 0,
    real: Annotated[
        bool, typer.Option("--real", help="Train a network in real processes, one a worker.")
    ] = False,
    out: Out = None,
    overwrite: Overwrite = False,
) -> None:
    """Train in rounds in which layers may come late: what time that saves, and at what loss.

    In virtual time, or with --real over torch.distributed, where the seconds are the machine's. Of
    a single rule it also says what its B promises; certify does of all that --out has kept.
    """
    from asgrad import elastic
    from asgrad._runs.elastic_folder import ELASTIC_RUN, save_elastic_runs
    from asgrad._runs.folder import quoted
    from asgrad._utils.files import check_target
    from asgrad.elastic.rules import rule_of

    target = None
    if out is not None:  # before the work, not after it
        target = check_target(os.path.expanduser(out), ELASTIC_RUN, overwrite=overwrite)
    settings = ProblemConfig.read(config, options)
    problem = settings.build_problem()
    print_notes(problem)
    durations = _checked(problem, rules, real, layers, seconds, times)
    found, diverged = [], list[DivergedError]()

    def run(rule: Any) -> Any:
        if real:
            return elastic.train(problem, stepsize, rule, steps=steps, seed=seed)
        return elastic.schedule(
            problem,
            stepsize,
            rule,
            layers=elastic.Layers(layers, *durations),
            steps=steps,
            times=times,
            evaluations=_EVALUATIONS if target or len(rules.split()) == 1 else 1,
            seed=seed,
        )

    try:
        for rule in [rule_of("schedule", each) for each in rules.split()]:  # all, before one runs
            try:
                found.append(run(rule))
            except DivergedError as error:
                diverged.append(DivergedError(f"{rule.label}: {error}"))
        if not found:
            raise diverged[0]
    finally:
        if found:  # also what Ctrl-C has left
            print(f"{label(problem)}, {steps} steps, stepsize {stepsize:g}")
            print_schedules(found)
            for each in diverged:
                print(each)
        if found and target:
            path = save_elastic_runs(target, found, settings, problem, overwrite)
            print(f"Run: {path}   What B promises: {command_prefix()} certify {quoted(path)}")
    if len(rules.split()) == 1:
        print(promised(found[0], problem))


def _checked(
    problem: Any, rules: str, real: bool, layers: int | None, seconds: str, times: str
) -> list[float]:
    """Refuse options that do not go together; return the seconds."""
    if real and problem.name != "torch":
        raise AsgradError("schedule: --real trains networks only; give --problem mlp or cnn.")
    if real and (layers is not None or times != "fixed" or seconds != _SECONDS):
        raise AsgradError(
            "schedule: with --real layers are the network's and times the machine's; leave out "
            "--layers, --seconds and --times."
        )
    if not rules.split():
        raise AsgradError(f"schedule: --rules must name a rule, such as {_RULES.split()[1]}.")
    durations = numbers("seconds", seconds)
    if len(durations) != 3:
        raise AsgradError(f"seconds: must be three numbers joined by commas, got {short_repr(seconds)}.")
    return durations
