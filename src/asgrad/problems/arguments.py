"""The arguments of a built-in problem, many of which leave no attribute behind."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import is_dataclass
from typing import Any

from asgrad._base.annotations import get_signature
from asgrad._base.name_hints import check_keywords
from asgrad._base.settings import describe_object, to_plain
from asgrad.kernels import is_builtin

ARGUMENTS = "_plain_arguments"
_DATA = ("data", "targets", "test", "split", "x0")


def remember_arguments(problem: object, arguments: Sequence, options: Mapping[str, Any]) -> None:
    """Check the keywords of a built-in constructor, and keep its arguments without the data."""
    owner: Any = next(cls for cls in type(problem).__mro__ if "__init__" in vars(cls))
    if not (is_builtin(owner) and (arguments or options)):  # copies are created without any
        return
    parameters = get_signature(owner.__init__).parameters
    _, *names = parameters
    if all(parameter.kind != parameter.VAR_KEYWORD for parameter in parameters.values()):
        check_keywords(type(problem).__name__, list(options), names)
    given = dict(zip(names, arguments, strict=False)) | dict(options)
    vars(problem)[ARGUMENTS] = {name: _describe(name, value) for name, value in given.items()}


def _describe(name: str, value: Any) -> Any:
    if name in _DATA and is_dataclass(value) and hasattr(value, "name"):
        return str(value.name)
    plain = to_plain(value)
    return describe_object(value) if name in _DATA and isinstance(plain, list) else plain
