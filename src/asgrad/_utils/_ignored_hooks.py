"""Runs stored while the hooks of a built-in method's subclass were ignored, up to release 0.5.0."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from asgrad.errors import AsgradError, warn

RUNS_HOOKS = "runs_hooks"
"""Key in the settings of a run whose hooks were called. A comparison lists the methods' labels."""
REMOVAL_HINT = (
    "Releases before 0.6.0 ignored the override; remove it to replay or resume their runs."
)
"""Ends the errors about a hook that are raised before any stored run is read."""


def describe_new_hooks(labels: Sequence[str]) -> str:
    """Say what has changed for the methods with `labels`, and how to keep the stored run."""
    # Without parameters and parts, all callers give one text, which the command line shows once.
    names = sorted({re.split("[:+]", label)[0] for label in labels})
    return (
        f"{', '.join(names)}: the stored run began without the overrides of start, arrive and "
        "alarm, which releases before 0.6.0 ignored. They now run, and comparisons also tune the "
        "base class's parameter. To continue or repeat the old run, remove the overrides."
    )


def list_new_hooks(stored: Mapping[str, Any], requested: Mapping[str, Any]) -> list[str]:
    """Return the methods of a resumed comparison whose hooks were not called in the stored one."""
    without = set(stored.get("methods", ())) - set(stored.get(RUNS_HOOKS, ()))
    return [label for label in requested.get(RUNS_HOOKS, ()) if label in without]


@contextmanager
def explain_new_hooks(labels: Sequence[str]) -> Iterator[None]:
    """Add `describe_new_hooks` to the error of a check for resuming, or else warn with it."""
    if not labels:
        yield
        return
    try:
        yield
    except AsgradError as error:
        raise AsgradError(f"{error} {describe_new_hooks(labels)}") from error
    warn(describe_new_hooks(labels))
