"""Finds the events that a trainer's code ties to an epoch or step that it has not reached.

Each trainer counts only its own epochs and steps, so with n workers it ends at about 1/n of its
length. Callbacks do not declare their events. But an event is a line of code that compares the
counter with a number, such as ``if trainer.current_epoch == self.unfreeze_at``, and the bytecode
shows those lines.
"""

from __future__ import annotations

import dis
import inspect
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from asgrad.serving.messages import Shortfall

_COUNTER_NAMES = {
    "epoch": {"current_epoch", "epoch", "epoch_idx"},
    "step": {"global_step", "step_idx"},
}
_COLLECTIONS = list, tuple, set, frozenset, dict


class Counter(NamedTuple):
    """A trainer's count of epochs or steps."""

    unit: str
    """Either "epoch" or "step"."""
    reached: int
    """The number of epochs or steps that this trainer has begun."""
    planned: int
    """The number that it would have reached alone."""


def find_missed_events(owners: Iterable[object], counters: list[Counter]) -> Iterator[Shortfall]:
    """Yield a shortfall for each of the `owners`, such as callbacks, whose event never happened."""
    counters = [counter for counter in counters if counter.reached < counter.planned]
    for owner in owners if counters else ():
        lines = list(_iter_comparisons(type(owner)))
        for counter in counters:
            missed = [n for line in lines for n in _find_missed_numbers(owner, line, counter)]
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


def _iter_comparisons(cls: type) -> Iterator[list[dis.Instruction]]:
    """Yield the instructions of each line in the methods of `cls` that has a comparison."""
    methods = {
        name: member for base in reversed(cls.__mro__) for name, member in vars(base).items()
    }
    for method in filter(inspect.isfunction, methods.values()):
        code = getattr(inspect.unwrap(method), "__code__", method.__code__)
        lines = defaultdict(list)
        for instruction in dis.get_instructions(code):
            lines[instruction.positions and instruction.positions.lineno].append(instruction)
        for line in lines.values():
            if any(instruction.opname in ("COMPARE_OP", "CONTAINS_OP") for instruction in line):
                yield line


def _find_missed_numbers(owner: object, line: list[dis.Instruction], counter: Counter) -> list[int]:
    """Return the numbers with which `line` compares the counter, and which that has not reached."""
    loaded = _flatten(each.argval for each in line if "LOAD_" in each.opname)
    names = {value for value in loaded if isinstance(value, str)}
    if names.isdisjoint(_COUNTER_NAMES[counter.unit]):
        return []
    settings = dict(vars(owner))
    if isinstance(hparams := settings.get("_hparams"), Mapping):
        settings |= hparams
    values = loaded + _flatten(settings.get(name) for name in names)
    numbers = [value for value in values if type(value) is int]
    if f"max_{counter.unit}s" in names:  # as in `max_epochs - 1`
        numbers = [counter.planned - number for number in numbers]
    # Epochs are numbered from 0, whereas a period is a count.
    is_period = any(each.argrepr == "%" for each in line)
    first = counter.reached + (is_period or counter.unit == "step")
    return [number for number in numbers if first <= number < counter.planned + is_period]


def _flatten(values: Iterable[object]) -> list[object]:
    """Return `values`, with each collection replaced by its items."""
    return [x for value in values for x in (value if isinstance(value, _COLLECTIONS) else [value])]
