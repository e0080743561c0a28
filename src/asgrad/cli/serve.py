"""The commands `asgrad serve` and `asgrad launch`, which share their options and output."""

from __future__ import annotations

import inspect
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from asgrad.cli.options import DURATION, METHOD, OUTPUT, WORKERS, make_parameter, set_signature
from asgrad.cli.output import exit_interrupted, print_page
from asgrad.cli.reporter import Reporter
from asgrad.cli.status import print_time_split, print_workers
from asgrad.errors import AsgradError, pluralize

if TYPE_CHECKING:
    from asgrad.serving import ServedRun

_OPTIONS: dict[str, tuple[type, list[str], str, str]] = {
    "recipe": (
        str, ["--method"], METHOD,
        "Method and parts that are applied to the workers' updates (default: "
        "rounds:weights=samples+int8+nesterov:momentum=0.5+download); see `asgrad methods`.",
    ),
    "stepsize": (float, ["--lr", "--stepsize"], METHOD, "Outer learning rate (default: 0.7)."),
    "overlap": (bool, ["--overlap"], METHOD, "Keep training while updates are in transit."),
    "steps": (int, ["--steps"], DURATION, "Stop after this many server steps."),
    "until_time": (
        float, ["--until-time"], DURATION,
        "Stop after this many seconds (default without any limit: when the workers' loops end).",
    ),
    "worker_timeout": (
        float, ["--worker-timeout"], WORKERS,
        "Seconds without a heartbeat after which a worker counts as dead (default: 20).",
    ),
    "out": (Path, ["--out"], OUTPUT, "Run folder (default: runs/serve, runs/serve-2, ...)."),
    "resume": (Path, ["--resume"], OUTPUT, "Continue this run from its latest checkpoint."),
    "checkpoint_seconds": (
        float, ["--checkpoint-seconds"], OUTPUT,
        "Seconds between checkpoints (default: one per million parameters, at least 10).",
    ),
    "keep_payloads": (
        float, ["--keep-payloads"], OUTPUT,
        "Bytes of compressed updates to keep for `asgrad verify`; 0 keeps none (default: 2e9).",
    ),
}  # fmt: skip
"""Type, flags, help panel and help of each keyword of `serve` that is an option."""


def with_server_options(command: Callable[..., None]) -> Callable[..., None]:
    """Return `command` with the server's options in place of its `options` parameter."""

    def run(**arguments: Any) -> None:
        options = {name: arguments.pop(name) for name in _OPTIONS}
        if resumed := options["resume"]:
            if options["out"] not in (None, resumed):
                raise AsgradError("--resume continues a run in its own folder; remove --out.")
            options["out"] = resumed
        options |= {"resume": bool(resumed), "quiet": arguments["reporter"].quiet}
        command(options=options, **arguments)

    parameters = dict(inspect.signature(command, eval_str=True).parameters)
    del parameters["options"]
    for name, (kind, flags, panel, text) in _OPTIONS.items():
        option = typer.Option(*flags, help=text, rich_help_panel=panel, show_default=False)
        parameters[name] = make_parameter(name, Annotated[kind | None, option], default=None)
    return set_signature(run, command, parameters.values())


@with_server_options
def serve(
    reporter: Reporter,
    options: dict[str, Any],
    address: Annotated[
        str | None,
        typer.Option(
            help="Ray cluster (default: RAY_ADDRESS, or auto, the node on this machine).",
            rich_help_panel=WORKERS,
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            help="Name of this server, if the cluster has several. Workers set ASGRAD_NAME to it.",
            rich_help_panel=WORKERS,
        ),
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option(
            help="Expected number of workers. Only methods that wait for all, like sync, need it.",
            rich_help_panel=WORKERS,
        ),
    ] = None,
) -> None:
    """Run the server for your own training scripts on a Ray cluster.

    Scripts that call `ag.join(model, optimizer)` can start anywhere on the cluster, at any time. If
    the server is stopped and resumed, they reconnect by themselves.

    Example: asgrad serve --address auto --out runs/big --until-time 3600
    """
    from asgrad import serving

    run = serving.serve(address=address, name=name, workers=workers, **options)
    print_served_run(reporter, run, "serve --resume {}")


def print_served_run(reporter: Reporter, run: ServedRun, resume_command: str) -> None:
    """Print the result of `serve` or `launch`, and exit with an error code unless it succeeded.

    `resume_command` is suggested after an interruption, with "{}" replaced by the run's folder.
    """
    trace, folder = run.trace, shlex.quote(str(run.folder))
    reporter.record(run=run.folder, status=run.status, steps=trace.n_steps)
    print(
        f"{trace.header.recipe}: {pluralize(trace.n_steps, 'step')} in "
        f"{trace.header.end_time:.1f} s; stopped by: {run.status}"
    )
    print_workers(reporter, run.workers)
    print_time_split(reporter, run.seconds)
    can_verify = trace.header.gradients == "stored" and trace.n_steps and not reporter.quiet
    hint = f"   Verify it: asgrad verify {folder}" if can_verify else ""
    print(f"Model: {run.folder / 'model.safetensors'}{hint}")
    if not reporter.quiet:
        print_page(run.folder)
    if run.status == "interrupted":
        command = resume_command.replace("{}", folder, 1)
        exit_interrupted(f"interrupted; resume with: asgrad {command}")
    if run.n_failed or run.status == "diverged":
        raise typer.Exit(1)


@with_server_options
def launch(
    reporter: Reporter,
    options: dict[str, Any],
    script: Annotated[Path, typer.Argument(help="Training script that calls ag.join.")],
    arguments: Annotated[list[str] | None, typer.Argument(help="Arguments of the script.")] = None,
    workers: Annotated[
        int | None,
        typer.Option(help="Number of copies of the script (default: 2).", rich_help_panel=WORKERS),
    ] = None,
) -> None:
    """Train one model with several copies of your own training script on this machine.

    It starts a local Ray, the server and the copies. The script keeps its loop, optimizer and data
    loader, inside `with ag.join(model, optimizer) as worker`. Options of launch come before the
    script, and the script's own arguments after it.

    Example: asgrad launch --workers 4 --until-time 60 train.py --batch-size 64
    """
    from asgrad import serving

    run = serving.launch(script, workers, arguments or (), **options)
    command = shlex.join([str(script), *(arguments or ())])
    print_served_run(reporter, run, f"launch --resume {{}} {command}")
