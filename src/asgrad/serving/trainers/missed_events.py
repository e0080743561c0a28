"""Finds the events that a trainer's code ties to an epoch or step that it has not reached.

Each trainer counts only its own epochs and steps, so with n workers it ends at about 1/n of its
length. Callbacks do not declare their events. But an event is an expression that compares the
counter with a number, such as ``trainer.current_epoch == self.unfreeze_at``, and the bytecode
shows those expressions.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from typing import NamedTuple

from asgrad.serving.messages import Shortfall

_COUNTER_NAMES = {
    "epoch": {"current_epoch", "epoch", "epoch_idx"},
    "step": {"global_step", "step_idx"},
}
_ALL_NAMES = _COUNTER_NAMES["epoch"] | _COUNTER_NAMES["step"]
_COLLECTIONS = list, tuple, set, frozenset, dict


class Counter(NamedTuple):
    """A trainer's count of epochs or steps."""

    unit: str
    """Either "epoch" or "step"."""
    reached: int
    """The number of epochs or steps that this trainer has begun."""
    planned: int
    """The number that it would have reached alone."""


class _Comparison(NamedTuple):
    loaded: list[object]
    """The names and constants in the expression."""
    is_period: bool
    """Whether it takes a remainder."""


def find_missed_events(owners: Iterable[object], counters: list[Counter]) -> Iterator[Shortfall]:
    """Yield a shortfall for each of the `owners`, such as callbacks, whose event never happened."""
    counters = [counter for counter in counters if counter.reached < counter.planned]
    for owner in owners if counters else ():
        comparisons = list(_iter_comparisons(type(owner)))
        for counter in counters:
            missed = [n for each in comparisons for n in _find_missed_numbers(owner, each, counter)]
            if missed:
                yield describe_missed_event(type(owner).__name__, min(missed), counter)
                break


def describe_missed_event(name: str, number: int, counter: Counter) -> Shortfall:
    """Return the shortfall of an event that `name` has at the epoch or step `number`."""
    unit = counter.unit
    text = (
        f"{name} waits for {unit} {number}, but the run ended after {counter.reached} of this "
        f"trainer's {counter.planned} {unit}s. Each trainer counts only its own {unit}s; choose "
        "an earlier one, or use callback.worker.progress."
    )
    return Shortfall(f"event of {name}", text)


def _iter_comparisons(cls: type) -> Iterator[_Comparison]:
    """Yield the comparisons in the methods of `cls`."""
    methods = {
        name: member for base in reversed(cls.__mro__) for name, member in vars(base).items()
    }
    for method in filter(inspect.isfunction, methods.values()):
        code = getattr(inspect.unwrap(method), "__code__", method.__code__)
        instructions = list(dis.get_instructions(code))
        sources = _find_loop_sources(instructions)
        for outer in instructions:
            if outer.opname in ("COMPARE_OP", "CONTAINS_OP"):
                parts = [each for each in instructions if _is_within(each, outer)]
                loaded = _list_loaded(parts)
                loaded += [name for value in loaded for name in sources.get(str(value), ())]
                yield _Comparison(loaded, any(each.argrepr == "%" for each in parts))


def _find_loop_sources(instructions: list[dis.Instruction]) -> dict[str, list[str]]:
    """Return the attributes that each variable of a `for` statement iterates over."""
    sources = {}
    for loop, store in pairwise(instructions):
        if loop.opname == "FOR_ITER" and store.opname == "STORE_FAST":
            line = [each for each in instructions if _get_span(each)[0] == _get_span(store)[0]]
            sources[store.argval] = [each.argval for each in line if each.opname == "LOAD_ATTR"]
    return {name: attributes for name, attributes in sources.items() if name not in _ALL_NAMES}


def _get_span(instruction: dis.Instruction) -> tuple[int, int, int, int]:
    """Return the first line, first column, last line and last column; 0 for what is unknown."""
    line, end_line, column, end_column = instruction.positions or (0, 0, 0, 0)
    return line or 0, column or 0, end_line or 0, end_column or 0


def _is_within(inner: dis.Instruction, outer: dis.Instruction) -> bool:
    """Return True if the source of `inner` is part of the expression that `outer` completes."""
    span = _get_span(inner)
    bounds = _get_span(outer)
    return bounds[:2] <= span[:2] and span[2:] <= bounds[2:]


def _list_loaded(instructions: list[dis.Instruction]) -> list[object]:
    return _flatten(each.argval for each in instructions if "LOAD_" in each.opname)


def _find_missed_numbers(owner: object, comparison: _Comparison, counter: Counter) -> list[int]:
    """Return the numbers with which the counter is compared, and which it has not reached."""
    names = {value for value in comparison.loaded if isinstance(value, str)}
    counter_names = names & _COUNTER_NAMES[counter.unit]
    if not counter_names:
        return []
    if sum(value in counter_names for value in map(str, comparison.loaded)) == 1:
        names -= counter_names  # an attribute with that name is the owner's copy of the counter
    settings = dict(vars(owner))
    if isinstance(hparams := settings.get("_hparams"), Mapping):
        settings |= hparams
    values = comparison.loaded + _flatten(settings.get(name) for name in names)
    numbers = [value for value in values if type(value) is int]
    if f"max_{counter.unit}s" in names:  # as in `max_epochs - 1`
        numbers = [counter.planned - number for number in numbers]
    # Epochs are numbered from 0, whereas a period is a count.
    first = counter.reached + (comparison.is_period or counter.unit == "step")
    return [n for n in numbers if first <= n < counter.planned + comparison.is_period]


def _flatten(values: Iterable[object]) -> list[object]:
    """Return `values`, with each collection replaced by its items."""
    return [x for value in values for x in (value if isinstance(value, _COLLECTIONS) else [value])]
