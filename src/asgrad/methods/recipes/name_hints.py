"""Aliases of method names, and the error message for an unknown name in a recipe."""

from __future__ import annotations

import re
from collections.abc import Mapping

from asgrad import methods, times
from asgrad._base.catalog import catalogue
from asgrad.errors import UnknownNameError, closest_name, short_repr
from asgrad.methods import graphs, memory
from asgrad.times.conditions import Condition

METHOD_ALIASES = {"asgd": "pure", "async": "pure"}
"""Other accepted names of methods. Labels always use the canonical name."""
ELASTIC_RULES = ("norm-bounded", "variance-bounded")
"""The rule names of `asgrad.elastic`, which this layer cannot import. A test keeps them in sync."""
_SYNONYMS = {
    "adamw": "adam:decoupled=true",
    "error-feedback": "top-k:feedback=true",
    "momentum": "heavy-ball",
    "shuffle-once": "reshuffling:once=true",
    "weight-decay": "sgd:weight_decay=0.0001",
}
"""Suggestions for common names of methods and parts that asgrad spells differently."""
_METHOD_KINDS = ("method", "gossip", "recipe")


def unknown_component_error(
    name: str, kinds: Mapping[str, str], *, is_method: bool
) -> UnknownNameError:
    """Return the error for an unknown name in a recipe, with a hint and the valid names.

    Parameters
    ----------
    name : str
        The unknown name.
    kinds : mapping of str to str
        The kind of every valid name.
    is_method : bool
        Whether the name is in the position of the method rather than of a part.
    """
    valid: dict[str, list[str]] = {}
    for candidate, kind in kinds.items():
        if (kind in _METHOD_KINDS) == is_method:
            valid.setdefault(kind, []).append(candidate)
    listing = "; ".join(f"{kind} {', '.join(sorted(names))}" for kind, names in valid.items())
    hint = (
        _list_hint(name, kinds)
        or _other_kind_hint(name.lower())
        or _spelling_hint(name, kinds, is_method)
    )
    position = "method" if is_method else "part"
    return UnknownNameError(f"unknown {position} {short_repr(name)}.{hint} Valid: {listing}.")


def _list_hint(name: str, kinds: Mapping[str, str]) -> str:
    """Return a hint if several recipes were written in one string, else an empty string."""
    words = name.replace(",", " ").split()
    if len(words) > 1 and words[0] in kinds:
        return f" A string is one recipe; pass several as a list: {words[:2]}."
    return ""


def _other_kind_hint(name: str) -> str:
    """Return a hint if `name` is not for recipes but a graph, time model or the like; else ""."""
    if name in catalogue(memory).keys() - catalogue(methods).keys():
        simulated = " In a simulation, hogwild stands for it." if name == "atomic" else ""
        return (
            f" It is a shared-memory scheme: use asgrad train --on memory --scheme {name}, or "
            f"workers=ag.SharedMemory(scheme={name!r}).{simulated}"
        )
    if time_model := catalogue(times).get(name):
        if issubclass(time_model, Condition):
            return f" It modifies worker times, as in 'linear+{name}': use --times or times=."
        return f" It is a worker time model: use --times {name}, or times={name!r}."
    if name in catalogue(graphs):
        return f" It is a graph: pass it to a decentralized method, as in 'd-psgd:graph={name}'."
    if name.replace("_", "-") == "delay-adaptive":
        return " Add a stepsize rule, as in 'pure+koloskova:scale' or 'pure+mishchenko'."
    if name == "asgrad":
        return " The asynchronous methods of the AsGrad paper are 'pure', 'random' and 'shuffled'."
    if name in ELASTIC_RULES:
        return " It is an elastic scheduling rule: use asgrad elastic, or ag.elastic."
    return ""


def _spelling_hint(name: str, kinds: Mapping[str, str], is_method: bool) -> str:
    """Return a suggestion if `name` resembles a valid name, else an empty string."""
    suggestion = _SYNONYMS.get(re.sub("[_ ]", "-", name.lower())) or closest_name(name, kinds)
    if suggestion is None:
        return ""
    kind = kinds[suggestion.partition(":")[0]]
    suffix = "" if is_method and kind == "method" else f" ({kind})"
    return f" Did you mean {suggestion!r}{suffix}?"
