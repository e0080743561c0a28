"""Generate one page per command, with the options that its `--help` lists."""

from __future__ import annotations

import re
from itertools import groupby
from typing import Any

from asgrad.cli.app import build_commands


def make_pages() -> dict[str, str]:
    """Return the Markdown pages by their paths in the API reference."""
    group = build_commands()
    commands = {name: command for name, command in group.commands.items() if not command.hidden}
    index = [
        "# Commands and options\n",
        "[Command line](../../reference/running.md) explains lists, configuration files and "
        "exit codes. The options on this page go before the command.\n",
        "| Command | Description |\n|---|---|",
    ]
    pages = {}
    for name, command in commands.items():
        description = _escape(command.help)
        index.append(f"| [`{name}`]({name}.md) | {description.splitlines()[0]} |")
        pages[f"commands/{name}.md"] = f"# asgrad {name}\n\n{description}\n{_tables(command)}"
    index += [_tables(group), "```{toctree}\n:hidden:\n", *commands, "```\n"]
    return pages | {"commands/index.md": "\n".join(index)}


def _tables(command: Any) -> str:
    """Return one table per panel of a command's help."""
    lines = []
    visible = (parameter for parameter in command.params if not parameter.hidden)
    for panel, parameters in groupby(visible, lambda parameter: parameter.rich_help_panel):
        title = _escape(panel or "General")
        lines.append(f"\n## {title}\n\n| Option | Description |\n|---|---|")
        lines += map(_row, parameters)
    return "\n".join(lines) + "\n"


def _row(parameter: Any) -> str:
    """Return the table row of an option or a positional argument."""
    if parameter.param_type_name == "argument":
        names = [parameter.metavar or parameter.name.upper()]
    else:
        names = [*parameter.opts, *parameter.secondary_opts]
        if not parameter.is_flag:
            names[-1] += f" {parameter.metavar or parameter.type.name.upper()}"
    text = _escape(parameter.help or "")
    default = parameter.default
    if parameter.required:
        text += " Required."
    elif parameter.show_default and default is not False and default not in (None, ""):
        text += f" Default: `{default}`."
    cells = [", ".join(f"`{name}`" for name in names), " ".join(text.split())]
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def _escape(text: str) -> str:
    """Convert help text to Markdown. Flags become code, or Sphinx would print `--` as a dash."""
    text = re.sub(r"(?<=Example: )asgrad .*", r"`\g<0>`", text)
    parts = re.split(r"(`[^`]+`|--\w[\w-]*)", text)
    return "".join(
        f"`{part.strip('`')}`" if i % 2 else re.sub(r"(?<!\\)([*_<\[])", r"\\\1", part)
        for i, part in enumerate(parts)
    )
