"""The recipe of a trace: the classes of the user's recipe, with the options in the trace's label.

The two differ if the run had `Clients` or tuned values, or if a default has changed since.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from asgrad._base.component import replace_keeping
from asgrad._base.named_function import find_functions
from asgrad._base.private_text import is_tag
from asgrad._base.secret_fields import hide_like, is_same_label
from asgrad._base.specs import (
    ADDRESS,
    format_field,
    get_fields,
    is_given,
    label,
    label_name,
    parse_value,
    split,
)
from asgrad.errors import AsgradError, short_repr
from asgrad.kernels import is_builtin
from asgrad.methods.parts.encoders import Encoder
from asgrad.methods.parts.encoders.chained import chain_stages
from asgrad.methods.parts.encoders.default_feedback import without_default_feedback
from asgrad.methods.recipes.base import Parts, Recipe
from asgrad.methods.recipes.clients import PRESET_FIELDS
from asgrad.methods.recipes.inner_length import with_stored_length
from asgrad.methods.recipes.parser import PLUS, kinds_by_name, parse_given_parts, parse_replay_parts
from asgrad.trace import Header, Trace

_SAMPLED_FORMS = {"pure": "buffered", "sync": "minibatch"}
"""The methods that `Clients` substitutes for a lower concurrency."""


def parse_trace_parts(caller: str, trace: Trace) -> Parts:
    """Return the recipe components that the run of `trace` used.

    Raises
    ------
    AsgradError
        If `trace.recipe` contradicts the trace's label, or lacks a user-defined part.
    """
    parts = _parse(caller, trace)
    if parts.encoder and "feedback=" not in trace.header.recipe:  # labels state default feedback
        return replace(parts, encoder=without_default_feedback(parts.encoder))
    return parts


def _parse(caller: str, trace: Trace) -> Parts:
    header = trace.header
    if trace.recipe is None:
        return parse_replay_parts(caller, None, header)
    given = with_stored_length(parse_given_parts(caller, trace.recipe, header), header.recipe)
    if isinstance(given, Recipe) and is_same_label(header.recipe, given.label):
        return given
    try:
        return _restore(caller, given, header)
    except AsgradError as error:
        raise AsgradError(
            f"{caller}: the trace was recorded with {short_repr(header.recipe)}, but {error} Load "
            "it with the run's recipe; to try other parts, pass them as recipe=... to replay."
        ) from error


def _restore(caller: str, given: Parts, header: Header) -> Parts:
    """Return the recipe that `header` describes, built from the objects in `given`."""
    texts = split(header.recipe, PLUS)
    objects: list[Any] = list(given.stages)
    written: list[Any] = given.differences_from(Parts())
    if isinstance(given, Recipe):
        objects += filter(None, [given.named, given.method])
        written = given.components
        name, stored_name = label_name(given.method), header.method.partition(":")[0]
        if stored_name not in (name, _SAMPLED_FORMS.get(name)):
            raise AsgradError(f"the given recipe has the method {name}.")
    elif texts[0] == header.method:  # it may be user-defined and unavailable
        texts = texts[1:]
    stored = {text.partition(":")[0]: text for text in texts}
    by_name = {label_name(each): each for each in objects}
    components = [_restore_component(by_name.get(name), text) for name, text in stored.items()]
    parts = parse_replay_parts(caller, tuple(components), header)
    restored: list[Any] = [*parts.stages]
    if isinstance(parts, Recipe):
        restored += filter(None, [parts.named, parts.method])
    for index, each in enumerate(written):
        is_head = index == 0 and isinstance(given, Recipe)
        for stage in chain_stages(each) if isinstance(each, Encoder) else [each]:
            _check_agreement(stage, restored, parts, is_head)
    return parts


def _restore_component(given: Any, text: str) -> object:
    """Return the user's object with the options in `text`, or that text if it needs no object."""
    text = text if given is None else hide_like(text, label(given))
    name, _, arguments = text.partition(":")
    if given is not None and _is_same(label(given), text):
        return given
    if given is None or (is_builtin(type(given)) and not find_functions(given)):
        if name not in kinds_by_name():
            raise AsgradError(f"the given recipe lacks {name}.")
        return text
    fields = get_fields(given)
    starts = "|".join(field.name for field in fields)
    stored = dict(item.partition("=")[::2] for item in split(arguments, f",(?=(?:{starts})=)"))
    changes = {
        field.name: parse_value(stored[field.name])
        for field in fields
        if field.init
        and field.name in stored
        and not _is_same(format_field(given, field.name), stored[field.name])
    }
    if unknown := [key for key in changes if ADDRESS.search(stored[key]) or is_tag(changes[key])]:
        raise AsgradError(f"the given {name} has another {unknown[0]}.")
    return replace_keeping(given, **changes)


def _check_agreement(given: Any, restored: Iterable[Any], parts: Parts, is_head: bool) -> None:
    """Raise if the user wrote a part or an option that the `restored` components do not have."""
    name = label_name(given)
    used = next((each for each in restored if label_name(each) == name), None)
    if used is None:
        if is_head:  # `Clients` has replaced it
            return
        raise AsgradError(f"the given recipe has +{name}.")
    for key in (field.name for field in get_fields(given) if field.init):
        if not is_given(given, key):
            continue
        values = [format_field(used, key)]
        if is_head and key in PRESET_FIELDS:  # `Clients` moves it to the local steps
            values.append(format_field(parts.work, PRESET_FIELDS[key]))
        if not any(_is_same(format_field(given, key), value) for value in values):
            raise AsgradError(f"the given {name} has {key}={format_field(given, key)}.")


def _is_same(text: str, other: str) -> bool:
    """Compare parts of labels, apart from addresses, which differ between processes."""
    text, other = (ADDRESS.sub("", each) for each in (text, other))
    return text == other or parse_value(text) == parse_value(other)
