"""The `asgrad elastic` command."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any

import typer

from asgrad._base.plugins import command_prefix
from asgrad._runs.config import ProblemConfig
from asgrad.cli.certify_elastic import describe_elastic_bound
from asgrad.cli.epochs import check_epochs, count_gradients
from asgrad.cli.options import (
    DURATION,
    METHOD,
    WORKERS,
    ConfigArgument,
    Epochs,
    Out,
    Overwrite,
    with_options,
)
from asgrad.cli.output import describe_problem, print_elastic_runs
from asgrad.cli.parsing import parse_floats, parse_specs, parse_times_spec
from asgrad.cli.reporter import Reporter
from asgrad.errors import AsgradError, DivergedError, short_repr

if TYPE_CHECKING:
    from asgrad.problems import Problem
    from asgrad.training.elastic import ElasticResult
    from asgrad.training.elastic.rules import Rule

_RULES = "norm-bounded:beta=1 norm-bounded:beta=0.5 norm-bounded:beta=0 variance-bounded"
_SECONDS = "1,2,3"
_EVALUATIONS = 50

_Rules = Annotated[
    str,
    typer.Option(
        help="Rules that decide when a worker may continue: norm-bounded, variance-bounded.",
        metavar="LIST",
        rich_help_panel=METHOD,
    ),
]
_Stepsize = Annotated[
    float,
    typer.Option("--stepsize", "--lr", help="Stepsize (learning rate).", rich_help_panel=METHOD),
]
_Steps = Annotated[
    int,
    typer.Option(
        help="Number of steps; in each, every worker computes one gradient.",
        rich_help_panel=DURATION,
    ),
]
_Layers = Annotated[
    int | None,
    typer.Option(
        help="Number of layers to divide the model into (default: from the model's tensors).",
        rich_help_panel=METHOD,
    ),
]
_Seconds = Annotated[
    str,
    typer.Option(
        help="Simulated seconds of the forward pass, the backward pass and gradient averaging.",
        metavar="LIST",
        rich_help_panel=WORKERS,
    ),
]
_Times = Annotated[
    str,
    typer.Option(
        help="Worker time model that scales these durations, e.g. gamma.",
        rich_help_panel=WORKERS,
    ),
]
_Seed = Annotated[
    int,
    typer.Option(
        help="Random seed of minibatches, noise and worker times.", rich_help_panel=METHOD
    ),
]
_Real = Annotated[
    bool,
    typer.Option(
        "--real",
        help="Train a neural network with torch.distributed, one process per worker, instead "
        "of simulating.",
        rich_help_panel=WORKERS,
    ),
]


@with_options(ProblemConfig)
def elastic(
    context: typer.Context,
    reporter: Reporter,
    options: dict[str, Any],
    config: ConfigArgument = None,
    *,
    rules: _Rules = _RULES,
    stepsize: _Stepsize = 0.1,
    steps: _Steps = 200,
    epochs: Epochs = None,
    layers: _Layers = None,
    seconds: _Seconds = _SECONDS,
    times: _Times = "fixed",
    seed: _Seed = 0,
    real: _Real = False,
    out: Out = None,
    overwrite: Overwrite = False,
) -> None:
    """Run data-parallel training with elastic (layer-wise) scheduling.

    A worker may start its next forward pass before the gradients of all layers have been averaged.
    The command prints the time and the final loss under each rule. For a single rule it also prints
    the convergence bound; for several, save them with --out and run `asgrad certify`.
    """
    from asgrad._base.atomic_folders import check_target
    from asgrad._base.shell import quoted
    from asgrad.training import elastic as scheduling
    from asgrad.training.elastic.run_folder import ELASTIC, save_elastic_runs

    target = None
    if out is not None:  # fail before training, not after it
        target = check_target(os.path.expanduser(out), ELASTIC.files, overwrite=overwrite)
    settings = ProblemConfig.read(config, options)
    problem = settings.build_problem()
    reporter.notes(problem)
    if epochs is not None:
        check_epochs(context, epochs, replaces="steps")
        steps = math.ceil(count_gradients(problem, epochs) / problem.n_workers)
    specs = parse_specs("rules", rules)
    durations = _check_options(problem, specs, real, layers, seconds, times)
    results: list[ElasticResult] = []
    diverged: list[DivergedError] = []

    def run(rule: Rule) -> ElasticResult:
        if real:
            return scheduling.train(problem, stepsize, rule, steps=steps, seed=seed)
        return scheduling.schedule(
            problem,
            stepsize,
            rule,
            layers=scheduling.Layers(layers, *durations),
            steps=steps,
            times=parse_times_spec("times", times),
            evaluations=_EVALUATIONS if target or len(specs) == 1 else 1,
            seed=seed,
        )

    try:
        _run_rules(run, specs, results, diverged)
    finally:
        if results:  # also the partial results after Ctrl-C
            reporter.record(steps=steps, stepsize=stepsize, diverged=diverged)
            print(f"{describe_problem(problem)}, {steps} steps, stepsize {stepsize:g}")
            print_elastic_runs(reporter, settings, results)
            reporter.accuracy_note(problem)
            for failure in diverged:
                print(failure)
        if results and target:
            path = save_elastic_runs(target, results, settings, problem, overwrite)
            reporter.record(run=path)
            print(f"Run: {path}   Convergence bounds: {command_prefix()} certify {quoted(path)}")
    if len(specs) == 1:
        print(describe_elastic_bound(results[0], problem))


def _run_rules(
    run: Callable[[Rule], ElasticResult],
    specs: list[str],
    results: list[ElasticResult],
    diverged: list[DivergedError],
) -> None:
    """Run each rule and append its outcome to `results` or `diverged`; raise if all diverge.

    The caller owns the lists, so that it can report the finished runs after an interruption.
    """
    from asgrad.training.elastic.rules import parse_rule

    for rule in [parse_rule("elastic", spec) for spec in specs]:  # parse all before running any
        try:
            results.append(run(rule))
        except DivergedError as error:
            diverged.append(DivergedError(f"{rule.label}: {error}"))
    if not results:
        raise diverged[0]


def _check_options(
    problem: Problem, rules: list[str], real: bool, layers: int | None, seconds: str, times: str
) -> list[float]:
    """Reject incompatible options, and return the three durations of --seconds."""
    if real and problem.name != "torch":
        raise AsgradError(
            f"elastic: --real needs a neural network, got problem {problem.name!r}; add "
            "--problem mlp or --problem cnn."
        )
    if real and (layers is not None or times != "fixed" or seconds != _SECONDS):
        raise AsgradError(
            "elastic: --real uses the network's layers and measured times; remove --layers, "
            "--seconds and --times."
        )
    if not rules:
        raise AsgradError(f"elastic: --rules must name a rule, such as {_RULES.split()[1]}.")
    durations = parse_floats("seconds", seconds)
    if len(durations) != 3:
        raise AsgradError(
            f"seconds: must be three numbers separated by commas, got {short_repr(seconds)}."
        )
    return durations
