"""From a name on the command line to an object: "ringmaster:max_delay=8,stop_stale=true"."""

from __future__ import annotations

import dataclasses
import hashlib
import inspect
import json
import math
import os
import re
import shlex
import sys
import traceback
import warnings
from collections.abc import Iterable
from contextlib import suppress
from importlib import import_module
from numbers import Integral, Real
from pathlib import Path
from types import ModuleType
from typing import Any

from asgrad.errors import (
    AsgradError,
    AsgradWarning,
    ArgumentTypeError,
    UnknownNameError,
    check_type,
    describe_error,
    short_repr,
    unknown_name_error,
)

__all__ = [
    "build",
    "catalogue",
    "first_sentence",
    "label",
    "plugin_files",
    "plugin_problems",
    "command_prefix",
    "check_plugin_files",
    "describe_classes",
    "resolve",
    "split",
    "load_plugin",
    "add_plugin_hint",
]

_NUMBERS: dict[Any, tuple[str, Any]] = {
    "int": ("an integer", int),
    "float": ("a number", int | float),
    "bool": ("true or false", bool),
}
"""What a parameter may be, by the type of its field."""
_LISTS = "A list is joined by /, as in 1/2/5."
_QUOTED = r'"(?:[^"\\]|\\.)*"'
_OWN: dict[str, dict[str, type]] = {}
"""Classes of users' files: by the package that their base is from, and by name."""
_PROBLEMS = "asgrad.problems"
_TAKEN: dict[str, str] = {}
"""The files that were taken in, with the SHA-256 of each."""
_LACKING: list[str] = []
"""Files that the run which was read last was made with, and which nobody has named this time."""


def catalogue(room: ModuleType) -> dict[str, type]:
    """Return the named classes that a package exports, and those taken in, by name, sorted."""
    exported = (getattr(room, name) for name in room.__all__)
    named = {_name_of(cls): cls for cls in exported if isinstance(cls, type) and _name_of(cls)}
    return dict(sorted({**named, **_OWN.get(room.__name__, {})}.items()))


def load_plugin(path: str | Path) -> None:
    """Let the classes of a Python file be called by name wherever those of asgrad are.

    A class goes by its `name`, or else by what it is called in the file; one with parameters must
    be a dataclass.

    Raises
    ------
    AsgradError
        If the file cannot be read or run, holds no such class, or one has the name of another.
    """
    try:
        source = Path(path).read_bytes()
    except OSError as error:
        raise AsgradError(f"{path} cannot be read: {error.strerror}.") from error
    if b"\0" in source:  # UTF-16, as some editors save
        raise AsgradError(f"{path} is not in UTF-8; save it so in your editor.")
    name = f"_own_{Path(path).stem}"
    if (folder := str(Path(path).resolve().parent)) not in sys.path:
        sys.path.append(folder)  # for what the file imports from beside it
    try:
        module = sys.modules[name] = ModuleType(name)  # where dataclasses look their types up
        module.__file__ = str(path)
        exec(compile(source, str(path), "exec"), vars(module))
    except (Exception, SystemExit) as error:  # a script may end with sys.exit()
        lines = [each.lineno for each in traceback.extract_tb(error.__traceback__)[1:]]
        where = f", line {lines[0]}" if lines else ""
        raise AsgradError(f"{path}{where} cannot be run: {describe_error(error)}") from error
    finally:
        del sys.modules[name]  # so that actors are sent the classes, not told where they stand
    found = False
    for cls in list(vars(module).values()):
        if not isinstance(cls, type) or cls.__module__ != name or inspect.isabstract(cls):
            continue
        bases = (each.__module__.split(".") for each in cls.__mro__)
        room = next((".".join(each[:2]) for each in bases if each[0] == "asgrad" and each[2:]), "")
        if not room:
            continue
        said = vars(cls) if room == _PROBLEMS else {"name": _name_of(cls)}  # theirs are families'
        called = said.get("name") or cls.__name__
        if re.search(r'[:+|,"\x00-\x1f]', str(called)):
            raise AsgradError(
                f'{path}: a name must do without : + | , " and line breaks, which mean something '
                f"in a recipe, got {short_repr(called)}; choose another."
            )
        if called in catalogue(import_module(room)):
            raise AsgradError(
                f"{path}: {called!r} is the name of another; give {cls.__name__} one."
            )
        _OWN.setdefault(room, {})[called] = cls
        found = True
    if not found:
        raise AsgradError(
            f"{path} holds no method, part, worker times or problem; see docs/methods.md."
        )
    _TAKEN[str(path)] = hashlib.sha256(source).hexdigest()


def plugin_problems() -> dict[str, type]:
    """Return the problems that were taken in, by name."""
    return _OWN.get(_PROBLEMS, {})


def plugin_files() -> dict[str, str]:
    """Return the whole path of each file that was taken in, with its SHA-256."""
    return {os.path.abspath(path): digest for path, digest in _TAKEN.items()}


def check_plugin_files(files: dict[str, str]) -> None:
    """Be told what `plugin_files` were when a run was made; warn of those that have changed.

    None is run for that: a run's folder may come from anybody.
    """
    there = plugin_files()
    moved = {Path(path).name: digest for path, digest in there.items() if path not in files}
    found = {path: there.get(path, moved.get(Path(path).name)) for path in files}
    lacking = [path for path, digest in found.items() if digest is None]
    _LACKING[:] = [path if os.path.exists(path) else Path(path).name for path in lacking]
    for path, digest in found.items():
        if digest not in (None, files[path]):
            text = (
                f"{Path(path).name} is not what it was when the run was made; results may differ."
            )
            warnings.warn(text, AsgradWarning, stacklevel=2)


def command_prefix() -> str:
    """Return how a command begins that knows the same names."""
    return " ".join(["asgrad", *(f"--with {shlex.quote(path)}" for path in [*_TAKEN, *_LACKING])])


def add_plugin_hint(error: UnknownNameError) -> UnknownNameError:
    """Return the error for a name that may be of a file which the run was made with."""
    if not _LACKING:
        return error
    return UnknownNameError(
        f"{error} The run was made with a file of yours; for names that it holds: {command_prefix()} ..."
    )


def build(kind: str, room: ModuleType, text: str) -> Any:
    """Make the object that `text` describes.

    Parameters
    ----------
    kind : str
        What it is, for error messages: "method", "worker times", ...
    room : module
        The package that exports the classes.
    text : str
        "name" or "name:parameter=value,parameter=value", where "parameter=" may be left out for the
        first parameter; a list of numbers is written 1/2/5. A text may stand in double quotes, as
        in JSON, and must where it holds commas. A value that is itself such an object comes last,
        with its parameters.

    Raises
    ------
    AsgradError
        If the name or a parameter is unknown (the closest valid one is named), or a value refused.
    """
    classes = catalogue(room)
    name, _, said = text.partition(":")
    name = name.strip()
    if name not in classes:
        raise add_plugin_hint(unknown_name_error(kind, name, classes))
    cls = classes[name]
    known = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
    defaults = {field.name: _default(field) for field in known}
    fields = list(defaults)
    kinds = (str, "str", "str | None")
    texts = [field.name for field in known if field.type in kinds]
    values: dict[str, Any] = {}
    parts = [piece.strip() for piece in split(said, ",") if piece.strip()]
    if parts and not fields:
        remedy = "" if dataclasses.is_dataclass(cls) else "; make the class a dataclass"
        raise AsgradError(f"{kind} {short_repr(text)}: {name} takes no parameters{remedy}.")
    while parts:
        part = parts.pop(0)
        key, equals, value = (piece.strip() for piece in part.partition("="))
        if part.startswith('"') or (not values and ":" in key):  # as in d-psgd:torus:rows=4
            key, equals = "", ""
        if not equals and fields and not values:
            key, equals, value = fields[0], "=", part
        if not equals:
            hint = "" if isinstance(_value(part), str) else f" {_LISTS}"
            raise AsgradError(
                f"{kind} {short_repr(text)}: write parameters as name=value, got {short_repr(part)}.{hint}"
            )
        if key not in fields:
            raise unknown_name_error(f"parameter of {name}", key, fields)
        if key in values:
            raise AsgradError(f"{kind} {short_repr(text)}: {key} must be given once, got it twice.")
        if key in texts:
            values[key] = _unquoted(value)
        # "sqrt" may be a scale or worker times; what follows belongs to the object inside.
        elif dataclasses.is_dataclass(defaults[key]) and value.partition(":")[0] in classes:
            value = ",".join([value, *parts])
            parts = []
            values[key] = build(kind, room, value)
        else:
            values[key] = _value(value)
    hint = f" {_LISTS}" if "|" in said else ""
    try:
        made = cls(**values)
    except ArgumentTypeError as error:
        raise AsgradError(f"{kind} {short_repr(text)}: {error}{hint}") from error
    except AsgradError as error:
        raise type(error)(f"{error}{hint}") from error
    except Exception as error:  # no default, or what a class of a user's own refuses
        raise AsgradError(f"{kind} {short_repr(text)}: {describe_error(error)}") from error
    types = {field.name: getattr(field.type, "__name__", field.type) for field in known}
    for key, value in values.items():  # a class of a user's own seldom looks at what it is given
        words, fits = _NUMBERS.get(types[key], ("", object))
        if not isinstance(value, fits) or (isinstance(value, bool) and fits not in (bool, object)):
            raise AsgradError(f"{kind} {short_repr(text)}: {key} must be {words}, got {short_repr(value)}.")
    return made


def split(text: str, separator: str) -> list[str]:
    """Return what stands between separators, a regular expression, that are not within quotes."""
    pieces, start = [], 0
    for found in re.finditer(f"{_QUOTED}|(?P<separator>{separator})", text):
        if found["separator"] is not None:
            pieces.append(text[start : found.start()])
            start = found.end()
    return [*pieces, text[start:]]


def resolve(owner: str, parameter: str, said: Any, kind: type, remedy: str) -> Any:
    """Return the object that an argument is: built from a text, or the object given.

    Parameters
    ----------
    owner, parameter : str
        The function and its argument, for error messages.
    said : str or object
    kind : type
        What the object must be; the package that it is from exports the classes.
    remedy : str
        How to make one.
    """
    if isinstance(said, str):
        return build(parameter, import_module(kind.__module__.rpartition(".")[0]), said)
    check_type(owner, parameter, said, kind, remedy)
    return said


def label(thing: Any) -> str:
    """Return the text from which `build` makes this object: its name, and what is not default."""
    name = str(getattr(thing, "name", "") or type(thing).__name__)  # one set in __init__ counts
    fields = dataclasses.fields(thing) if dataclasses.is_dataclass(thing) else ()
    said = [
        f"{field.name}={_text(value)}"
        for field in fields
        if field.name != "name" and (value := getattr(thing, field.name)) != _default(field)
    ]
    return f"{name}:{','.join(said)}" if said else name


def describe_classes(room: ModuleType) -> Iterable[tuple[str, str, str, str]]:
    """Yield name, parameters, first sentence and reference of every class a package exports."""
    for name, cls in catalogue(room).items():
        fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
        parameters = ", ".join(f"{field.name}={_text(_default(field))}" for field in fields)
        yield name, parameters, first_sentence(cls), getattr(cls, "reference", "")


def first_sentence(cls: type) -> str:
    """Return what a class says of itself first."""
    return (cls.__doc__ or "").strip().partition("\n")[0]


def _name_of(cls: type) -> str:
    """Return the name by which a class is called up, empty for an abstract one."""
    return getattr(cls, "name", "")


def _default(field: Any) -> Any:
    """Return the default of a dataclass field."""
    made = field.default_factory is not dataclasses.MISSING
    return field.default_factory() if made else field.default


def _text(value: Any) -> str:
    """Return a parameter's value as `_value` reads it."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return "/".join(repr(number) for number in value) + "/" * (len(value) == 1)
    if isinstance(value, str):
        is_plain = re.fullmatch(r"[\w./~@%:=-]+", value)  # "+" joins the parts of a recipe
        return value if is_plain else json.dumps(value, ensure_ascii=False)
    if isinstance(value, Real) and not isinstance(value, Integral):
        return str(float(value))  # of float32, too, all that is computed with
    return label(value) if dataclasses.is_dataclass(value) else str(value)


def _unquoted(text: str) -> str:
    """Return a text without its quotes, if it has some."""
    with suppress(ValueError):
        if text.startswith('"'):
            return str(json.loads(text))
    return text


def _value(text: str) -> Any:
    """Return a parameter's value: true, false, a number, numbers joined by /, else text.

    A list of one number ends with a slash.
    """
    if text.startswith('"'):
        return _unquoted(text)
    if text.lower() in ("true", "false"):
        return text.lower() == "true"
    with suppress(ValueError):
        return _number(text)
    pieces = text.split("/")
    if len(pieces) > 1:
        pieces = pieces[:1] if pieces[1:] == [""] else pieces
        with suppress(ValueError):
            return tuple(_number(piece) for piece in pieces)
    return text


def _number(text: str) -> int | float:
    """Return a number as it is written: counts stay integers, but those that no float holds."""
    number = float(text)
    if math.isfinite(number):
        with suppress(ValueError):
            return int(text)
    return number
