"""The commands put together, and usage errors in one line."""

from __future__ import annotations

import re
import sys
from inspect import cleandoc, signature
from pathlib import Path
from typing import Annotated, Any, get_args

import typer
from typer.models import ArgumentInfo

from asgrad.cli.advise import advise
from asgrad.cli.certify import certify
from asgrad.cli.compare import compare
from asgrad.cli.consistency import consistency
from asgrad.cli.methods import methods
from asgrad.cli.paper import paper
from asgrad.cli.profile import profile
from asgrad.cli.replay import replay
from asgrad.cli.report import report
from asgrad.cli.schedule import schedule
from asgrad.cli.show import show
from asgrad.cli.simulate import simulate
from asgrad.cli.train import train
from asgrad.cli.verify import verify
from asgrad.errors import AsgradError, short_repr

# Newer releases of typer carry their own copy of click: this is the usage error of either.
_UsageError: Any = typer.BadParameter.__bases__[0]

app = typer.Typer(
    help="Plan, run and replay stochastic gradient descent on workers of unequal speed.",
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def run() -> int:
    """Run the command that the process was started with; return its exit code.

    Errors pass through, but for those of usage; so does Ctrl-C, of which typer would say nothing.
    """
    command = commands()
    try:
        with command.make_context("asgrad", sys.argv[1:]) as context:
            command.invoke(context)
    except typer.Exit as end:
        return int(end.exit_code)
    except _UsageError as error:
        raise AsgradError(_in_words(error)) from error
    return 0


def commands() -> Any:
    """Return the commands, with what arguments mean, which typer 0.20 forgets with click 8.5."""
    group: Any = typer.main.get_command(app)
    for function in _COMMANDS:
        said = {
            name: info.help
            for name, parameter in signature(function, eval_str=True).parameters.items()
            for info in get_args(parameter.annotation)
            if isinstance(info, ArgumentInfo)
        }
        for parameter in group.commands[function.__name__].params:
            parameter.help = parameter.help or said.get(parameter.name)
    return group


def _in_words(error: Any) -> str:
    """Return a usage error as one line: what, the rule, and the value."""
    values = getattr(error.__cause__, "errors", None)  # of pydantic, which newer typer asks
    parameter = getattr(error, "param", None)
    text = " ".join(error.format_message().split())
    text = re.sub(r"( Did you mean [^?]*\?)\1", r"\1", text)  # typer and click both ask it
    if parameter is None:
        if "option" in text and "--with" in text:
            return "--with stands before the command: asgrad --with FILE.py compare ..."
        if "unexpected extra argument" in text:
            return f"{text}; what has spaces in it stands in quotes."
        return text
    if values is not None:
        first = values()[0]
        rule = first["msg"].partition(",")[0].replace("Input should", "must")
        value = short_repr(first["input"])
    else:
        value, _, kind = error.message.rstrip(".").removeprefix("Path ").partition(" is not ")
        rule = f"must be {kind.replace('float', 'number')}"
        if not kind:
            return f"{text} It means: {parameter.help}" if parameter.help else text
    return f"{parameter.opts[0]} {rule}, got {value}. It means: {parameter.help}"


@app.callback(invoke_without_command=True)
def start(
    context: typer.Context,
    version: Annotated[bool, typer.Option("--version", help="Show the version.")] = False,
    own: Annotated[
        list[Path] | None,
        typer.Option(
            "--with",
            help="A Python file of yours, whose methods, parts, worker times and problems may then "
            "be named.",
        ),
    ] = None,
) -> None:
    """Show the version, or the help where no command is given."""
    if version:
        from asgrad import __version__

        print(f"asgrad {__version__}")
        raise typer.Exit
    for path in own or []:
        from asgrad._utils.registry import load_plugin

        load_plugin(path)
    if context.invoked_subcommand is None:
        print(context.get_help())


_COMMANDS = (
    compare,
    advise,
    simulate,
    train,
    schedule,
    profile,
    replay,
    verify,
    certify,
    consistency,
    show,
    report,
    paper,
    methods,
)
for command in _COMMANDS:
    # Without the line ends of the source, so that paragraphs fit any terminal.
    paragraphs = cleandoc(command.__doc__ or "").split("\n\n")
    app.command(help="\n\n".join(" ".join(each.split()) for each in paragraphs))(command)
