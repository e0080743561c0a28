"""Deprecated and alternative names of command-line options and commands.

They keep working, but are hidden from `--help` and from shell completion.
"""

from __future__ import annotations

import copy
import sys
import warnings
from collections.abc import Iterable
from importlib import import_module
from typing import Any

from asgrad._compat.warn import warn_deprecated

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
"""Replacement of each option of `asgrad replay` that `legacy.replay_options` emulates."""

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
    import_module("asgrad._compat.legacy.replay_options").add_options(group)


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
