"""Recipes as people write them: METHOD:parameters+PART:parameters+…, or the objects themselves.

A part is known by its name, so that parts stand in any order. `1|2|5` in a parameter's place is a
list: the text then stands for a recipe each.
"""

from __future__ import annotations

import difflib
import itertools
from collections.abc import Iterable
from dataclasses import replace
from importlib import import_module
from types import ModuleType
from typing import Any

from asgrad._utils.registry import build, catalogue, split, add_plugin_hint
from asgrad.corrections import Mixing
from asgrad.encoders import Encoder
from asgrad.encoders.chained import together
from asgrad.errors import AsgradError, ArgumentTypeError, UnknownNameError, mention, short_repr
from asgrad.gossip import Gossip
from asgrad.methods import AnyMethod
from asgrad.recipes.base import PART_KINDS, Named, Parts, Recipe, as_recipe, part_field
from asgrad.times.conditions import Condition
from asgrad.trace import Header

__all__ = ["GRAMMAR", "parse_recipe", "parts_of", "recipes_of", "rooms", "kinds_by_name"]

GRAMMAR = "METHOD:name=value,…+PART:name=value,…, in which value|value stands for a recipe each"
"""In one line, for people."""
_PLUS = r"\+(?![\d.])"  # no name begins with a digit: a number may be written 1e+3
_ELSEWHERE = {
    "adamw": "adam:decoupled=true",
    "momentum": "heavy-ball",
    "weight-decay": "sgd:weight_decay=0.0001",
}
"""What people call parts whose names are far from that."""
_REMEDY = "a text such as 'pure+koloskova', or an object such as ag.methods.Pure()"


def recipes_of(owner: str, said: Any) -> list[Recipe]:
    """Return the recipes that one argument stands for: several, if it is a text with a list.

    Raises
    ------
    AsgradError
        If a name or a parameter is unknown, a value is refused, or it is no recipe.
    """
    if not isinstance(said, str):
        return [_whole(owner, said, _things(owner, said))]
    return [_whole(owner, text, _things(owner, text)) for text in _spelt_out(said)]


def parse_recipe(owner: str, said: Any) -> Recipe:
    """Return the recipe that an argument is: a text, a method, a recipe, or a tuple of its parts.

    Raises
    ------
    AsgradError
        As `recipes_of`, and if it stands for several.
    """
    found = recipes_of(owner, said)
    if len(found) > 1:
        raise _of_several(owner, said, len(found))
    return found[0]


def _of_several(owner: str, said: Any, count: int) -> AsgradError:
    """Return the error for a text that stands for several recipes where one is wanted."""
    return AsgradError(
        f"{owner}: {short_repr(said)} stands for {count} recipes; give one of them, or join a list of "
        "numbers by /, as in 1/2/5."
    )


def parts_of(owner: str, said: Any, header: Header) -> Parts:
    """Return the parts with which a trace is replayed.

    Parameters
    ----------
    owner : str
    said : recipe or parts, as objects or as a text, optional
        By default the recipe of the trace. A method is left out, or is the trace's.
    header : Header
        Of the trace.

    Raises
    ------
    AsgradError
        If it is none, or the recipe of another method.
    """
    if isinstance(said, Parts) and not isinstance(said, Recipe):
        return said
    text = header.recipe if said is None else said
    if isinstance(text, str):
        # The trace's method is not made anew: it may be one that only its user knows.
        rest = text.removeprefix(header.method)
        if rest != text and rest[:1] in ("", "+"):
            if not rest:
                return Parts()
            text = rest[1:]
        if (count := len(_spelt_out(text))) > 1:
            raise _of_several(owner, said, count)
    try:
        found = _assembled(owner, text, _things(owner, text, begins=False))
    except AsgradError as error:
        if said is not None:
            raise
        # Nobody has misspelt it: a run had this name.
        why = str(error).partition(" Valid:")[0].partition(" Did you mean")[0]
        if " --with " not in why:
            why += (
                " Give parts of your own as recipe=..., to replay or to ag.Trace.load, as "
                "methods=... to ag.Comparison.load, to a command by asgrad --with FILE.py ..."
            )
        raise AsgradError(
            f"{owner}: the trace is of the recipe {short_repr(header.recipe)}: {why}"
        ) from error
    if isinstance(found, Recipe) and found.method.label != header.method:
        raise AsgradError(
            f"{owner}: the trace is of the method {header.method!r}, the recipe of "
            f"{found.method.label!r}; leave the method out to replay the trace with other parts."
        )
    return found


def kinds_by_name() -> dict[str, str]:
    """Return every name that a recipe may be written with, and of which kind it is."""
    found: dict[str, str] = {}
    for words, room in rooms().items():
        found.update(dict.fromkeys(catalogue(room), words))
    return found


def rooms() -> dict[str, ModuleType]:
    """Return where names are looked up, by what they name; first what a recipe begins with."""
    bases: dict[str, type] = {"method": AnyMethod, "gossip": Gossip, "recipe": Named}
    bases |= {kind.words: kind.base for kind in PART_KINDS.values()}
    return {
        words: import_module(base.__module__.rpartition(".")[0]) for words, base in bases.items()
    }


def _things(owner: str, said: Any, *, begins: bool = True) -> list[Any]:
    """Return the objects that an argument consists of; with `begins` the first is a method."""
    if isinstance(said, str):
        pieces = [piece.strip() for piece in split(said, _PLUS)]
        if begins and not said.strip():
            raise AsgradError(
                f"{owner}: a recipe must begin with a method, such as 'pure', got {short_repr(said)}."
            )
        if not all(pieces):
            raise AsgradError(
                f"{owner}: recipe {short_repr(said)}: a '+' joins two parts; one is missing."
            )
        return [_built(piece, begins and place == 0) for place, piece in enumerate(pieces)]
    if isinstance(said, tuple):
        return [
            thing
            for place, each in enumerate(said)
            for thing in _things(owner, each, begins=begins and place == 0)
        ]
    return [said]


def _built(text: str, is_method: bool) -> Any:
    """Make the method or part that a piece of a recipe describes; `is_method`: it is to be one."""
    name = text.partition(":")[0].strip()
    known = kinds_by_name()
    if name not in known:
        heads = ("method", "gossip", "recipe")
        valid: dict[str, list[str]] = {}
        for each, words in known.items():
            if (words in heads) == is_method:
                valid.setdefault(words, []).append(each)
        near = difflib.get_close_matches(name[:100].lower(), known, n=1, cutoff=0.5)
        meant = _ELSEWHERE.get(name.lower().replace("_", "-"), near[0] if near else "")
        hint = ""
        if meant:
            words = known[meant.partition(":")[0]]
            kind = "" if is_method and words == "method" else f" ({words})"
            hint = f" Did you mean {meant!r}{kind}?"
        if issubclass(catalogue(import_module("asgrad.times")).get(name, object), Condition):
            hint = f" It is said of worker times, as in 'linear+{name}'."
        if len(several := name.replace(",", " ").split()) > 1 and several[0] in known:
            hint = f" A text is one recipe; where several may stand, give a list: {several[:2]}."
        listed = "; ".join(f"{words} {', '.join(sorted(names))}" for words, names in valid.items())
        what = "method" if is_method else "part"
        text = f"unknown {what} {short_repr(name)}.{hint} Valid: {listed}."
        raise add_plugin_hint(UnknownNameError(text))
    return build(known[name], rooms()[known[name]], text)


def _assembled(owner: str, said: Any, things: Iterable[Any]) -> Parts:
    """Return the recipe that objects make, or the parts where there is no method."""
    head: Recipe | None = None
    parts: dict[str, Any] = {}
    for place, thing in enumerate(things):
        if (begun := as_recipe(thing)) is not None:
            if place:
                raise AsgradError(
                    f"{owner}: recipe {short_repr(said)}: {_name(thing)!r} is a method, not a part; a "
                    "recipe has one method, with which it begins."
                )
            head = begun
            continue
        name = part_field(thing)
        if name is None:
            raise ArgumentTypeError(f"{owner}: a recipe is {_REMEDY}, got {short_repr(thing)}.")
        before = parts.get(name)
        both = together(before, thing) if isinstance(before, Encoder) else None
        if name in parts and both is None:
            raise AsgradError(
                f"{owner}: recipe {short_repr(said)}: {_name(parts[name])!r} and {_name(thing)!r} are "
                f"of one kind; a recipe has one {PART_KINDS[name].words}."
            )
        parts[name] = both or thing
    found = Parts(**parts) if head is None else replace(head, **parts)
    _warn_of_mixing(owner, found)
    return found


def _warn_of_mixing(owner: str, parts: Parts) -> None:
    """Speak up where what is mixed in is not the model that a worker has come to."""
    work = parts.work
    if not (isinstance(parts.correction, Mixing) and work):
        return
    mixed, is_one_gradient = parts.correction.local_stepsize, getattr(work, "n", 0) == 1
    if work.local_stepsize not in (0, mixed) and (work.adam or not is_one_gradient):
        name = _name(getattr(parts, "named", None) or parts.correction)
        mention(
            f"{owner}: local_stepsize of {name} must be that of +{_name(work)}, "
            f"{work.local_stepsize:g}, for the worker's own model to be mixed in, got {mixed:g}."
        )


def _whole(owner: str, said: Any, things: list[Any]) -> Recipe:
    """Return the recipe that objects make, which begins with a method."""
    found = _assembled(owner, said, things)
    if isinstance(found, Recipe):
        return found
    if not things:
        raise ArgumentTypeError(f"{owner}: a recipe is {_REMEDY}, got {short_repr(said)}.")
    first = _name(things[0])
    raise AsgradError(
        f"{owner}: recipe {short_repr(said)}: {first!r} is no method; a recipe begins with one, as in "
        f"pure+{first}."
    )


def _name(thing: Any) -> str:
    """Return the name of a method or part, as it is written."""
    return getattr(thing, "name", "") or type(thing).__name__


def _spelt_out(text: str) -> list[str]:
    """Return the texts that one with lists stands for; the last list runs fastest."""
    slots: list[list[str]] = []
    for piece in split(text, _PLUS):
        name, colon, said = piece.partition(":")
        slots.append([f"+{name}{colon}" if slots else f"{name}{colon}"])
        for place, parameter in enumerate(split(said, ",") if said else []):
            key, equals, value = parameter.partition("=")
            if not equals or parameter.lstrip().startswith('"'):
                key, equals, value = "", "", parameter
            values = split(value, r"\|")
            if len(values) > 1 and not all(each.strip() for each in values):
                raise AsgradError(f"recipe {short_repr(text)}: a '|' joins two values; one is missing.")
            comma = "," if place else ""
            slots.append([f"{comma}{key}{equals}{each}" for each in values])
    return ["".join(chosen) for chosen in itertools.product(*slots)]
