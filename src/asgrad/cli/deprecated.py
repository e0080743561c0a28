"""Deprecated and alternative names of command-line options and commands.

They keep working, but are hidden from `--help` and from shell completion.
"""

from __future__ import annotations

import copy
import sys
import warnings
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import typer

from asgrad._compat.warn import warn_deprecated
from asgrad.errors import AsgradError

DEPRECATED_FLAGS = {
    "--best": "--metric",
    "--deadline": "--timeout-factor",
    "--engine": "--on",
    "--evenly": "--balanced",
    "--insist": "--force",
    "--least-deadline": "--min-timeout",
    "--max-refused": "--max-nonfinite",
    "--patience": "--wait-timeout",
    "--strength": "--regularization",
    "--widen": "--max-grid-extensions",
}
"""Replacement of each deprecated option."""

REMOVED_REPLAY_FLAGS = {
    "--method-stepsize": "--recipe",
    "--no-verify": "`asgrad replay`",
    "--verify": "`asgrad verify`",
}
"""Replacement of each option of `asgrad replay` that is emulated here."""

DEPRECATED_COMMANDS = {"schedule": "elastic"}
"""Replacement of each deprecated command."""

_SYNONYMS = {"--batch": "--batch-size", "--stepsize": "--stepsizes"}
"""Options that are accepted without a warning."""


def add_hidden_names(group: Any) -> None:
    """Register the deprecated and alternative names with a Click group, in place."""
    for command in group.commands.values():
        options = {flag: option for option in command.params for flag in option.opts}
        for old, new in {**DEPRECATED_FLAGS, **_SYNONYMS}.items():
            if new in options:
                alias = copy.copy(options[new])  # keeps the name, so both set the same parameter
                alias.opts, alias.hidden = [old], True
                command.params.append(alias)
    for old, new in DEPRECATED_COMMANDS.items():
        alias = copy.copy(group.commands[new])
        alias.name, alias.hidden = old, True
        group.add_command(alias)
    _add_replay_options(group)


def warn_about_deprecated_names(command: str, flags: Iterable[str]) -> None:
    """Emit a DeprecationWarning for the typed command and each typed flag that is deprecated."""
    with warnings.catch_warnings():
        if not sys.warnoptions:  # by default, Python hides DeprecationWarning outside __main__
            warnings.simplefilter("always", DeprecationWarning)
        if command in DEPRECATED_COMMANDS:
            warn_deprecated(f"`asgrad {command}`", f"`asgrad {DEPRECATED_COMMANDS[command]}`")
        for flag in flags:
            if replacement := (DEPRECATED_FLAGS | REMOVED_REPLAY_FLAGS).get(flag):
                warn_deprecated(flag, replacement)


def _declare(
    verify: Annotated[bool, typer.Option("--verify", hidden=True)] = False,
    no_verify: Annotated[bool, typer.Option("--no-verify", hidden=True)] = False,
    method_stepsize: Annotated[str | None, typer.Option(hidden=True)] = None,
) -> None:
    """Declare the deprecated options, so that Typer builds them with its own release's classes."""


def _add_replay_options(group: Any) -> None:
    """Add --verify and --method-stepsize to the `replay` command of a Click group, in place."""
    app = typer.Typer(add_completion=False)
    app.command()(_declare)
    command = group.commands["replay"]
    command.params.extend(typer.main.get_command(app).params)
    replay = command.callback
    defaults = {parameter.name: parameter.default for parameter in command.params}

    def callback(
        *, verify: bool, no_verify: bool, method_stepsize: str | None, **arguments: Any
    ) -> Any:
        if verify and not no_verify:
            given = {**arguments, "method_stepsize": method_stepsize}
            changed = [name for name, value in given.items() if value != defaults[name]]
            return _verify(group.commands["verify"], arguments, changed)
        if method_stepsize:
            if arguments["recipe"] is not None:
                raise AsgradError("replay: --method-stepsize and --recipe cannot be combined.")
            arguments["recipe"] = _with_stepsize_rule(Path(arguments["trace"]), method_stepsize)
        return replay(**arguments)

    command.callback = callback


def _verify(command: Any, arguments: dict[str, Any], changed: list[str]) -> Any:
    """Run `asgrad verify` with the arguments of `asgrad replay`, of which `changed` were given."""
    names = {parameter.name for parameter in command.params}
    if rejected := [name for name in changed if name not in {*names, "trace"}]:
        flags = ", ".join(f"--{name.replace('_', '-')}" for name in rejected)
        raise AsgradError(f"replay: --verify recomputes the run as it was; remove {flags}.")
    shared = {name: value for name, value in arguments.items() if name in names}
    return command.callback(run=arguments["trace"], **shared)


def _with_stepsize_rule(path: Path, rule: str) -> str:
    """Return the recipe parts recorded in a trace or run, with `rule` as the stepsize rule."""
    # Imported here to keep `asgrad --help` fast.
    from asgrad import stepsizes
    from asgrad._utils.spec_parser import build
    from asgrad._utils.specs import label
    from asgrad.recipes import Parts, parse_replay_parts
    from asgrad.trace import Trace
    from asgrad.trace.parquet import is_trace

    stepsize = build("stepsize rule", stepsizes, rule)
    folder = next((folder for folder in (path, path / "trace") if is_trace(folder)), None)
    if folder is None:  # the command reports this
        return rule
    parts = replace(
        parse_replay_parts("replay", None, Trace.load(folder).header), stepsize=stepsize
    )
    return "+".join(map(label, parts.differences_from(Parts()))) or rule
