"""`Option`: the declaration of one option of a comparison. `settings.py` has the table of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import field
from typing import Any, Literal, NamedTuple

from asgrad.errors import check_choice, check_flag, check_integer

Rule = Literal["fixed", "inherited", "extended"]
"""Resuming needs a fixed option again, and inherits others. Only an extended one may change."""


class Option(NamedTuple):
    """What the command line, the stored run, a sweep and `advise` know about one option."""

    kind: Any
    """Its type in config.toml."""
    panel: Literal["Method", "Duration", "Evaluation"]
    help: str
    bounds: Mapping[str, Any] = {}
    """The constraints of its flag and configuration key, as keywords of Pydantic's `Field`."""
    config_default: object = None
    choices: tuple[str, ...] = ()
    check: Callable[[str, str, Any], object] | None = None
    """Validates a value, like `check_flag`. Flags, integers and `choices` need none."""
    resume: Rule = "inherited"
    key: str | None = ""
    """Its key in run.json; by default its name. None if `make_plan` has its own rule to merge it.

    The key of an extended option is in `asked`. The others are in `identity`.
    """
    absent: object = None
    """Its value in a run that lacks the key, and its default unless `make_plan` chooses one."""
    is_adaptive: bool = False
    """Whether its default differs between the points of a sweep, which then stores it as given."""
    is_advised: bool = False
    """Whether `advise` takes it, and passes it on to its comparisons."""

    def validate(self, caller: str, name: str, value: object) -> Any:
        """Return the given `value` in its plain form; raise if it is invalid."""
        if self.check:
            return self.check(caller, name, value)
        if self.choices:
            return check_choice(name, value, self.choices)
        if self.kind is int:
            return check_integer(caller, name, value, minimum=self.bounds.get("ge", 0))
        return check_flag(caller, name, value) if self.kind is bool else value


def declare(*arguments: Any, default: object = None, **keywords: Any) -> Any:
    """Return a dataclass field with this `default`. The other arguments are those of `Option`."""
    return field(default=default, metadata={"option": Option(*arguments, **keywords)})
