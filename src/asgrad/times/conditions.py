"""What workers meet beside the time that a gradient takes: links, outages, slow phases."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, ClassVar

from asgrad._utils.registry import build, catalogue, label, split
from asgrad.errors import AsgradError, ArgumentTypeError, check_type, short_repr
from asgrad.times.base import AnyTimes, Clock, PayloadSize, ScaledTimes
from asgrad.times.measured import Measured, measured_at

_REMEDY = (
    "ag.times.Fixed([1, 2, 5]), or a text such as 'linear' or 'linear+outages:uptime=100', or the "
    "path of a recorded run, which trace.save writes, or of a table"
)


class Condition(ABC):
    """One thing that workers meet beside the time that a gradient takes; a part of worker times."""

    name: ClassVar[str] = ""
    about: ClassVar[str] = ""
    """Worker times take one condition about each thing."""

    @abstractmethod
    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return the clock with this condition, for a run of `n_workers` workers."""

    def sized(self, code: PayloadSize, dim: int | None, itemsize: int) -> Condition:
        """Return the same where messages have the bytes that are left open, as far as known."""
        return self

    def called(self, names: tuple[str, ...]) -> Condition:
        """Return the same for workers that have such names in the table of their times."""
        return self

    @property
    def label(self) -> str:
        """The condition with its parameters, as the command line takes it."""
        return label(self)


@dataclass(frozen=True)
class Conditions(AnyTimes):
    """Worker times under conditions: links to the server, outages, phases, mixtures.

    As a text TIMES+CONDITION+…, "linear:scale=sqrt+links:latency=0.1+outages:uptime=100".

    Parameters
    ----------
    times : worker times
        How long a gradient takes where no condition makes it longer.
    conditions : conditions
        `Links`, `Outages`, `ScheduledOutages`, `Availability`, `Phases`, `Mixture`; one of each kind at most.
    """

    times: AnyTimes
    conditions: tuple[Condition, ...] = ()

    def __post_init__(self) -> None:
        check_type("Conditions", "times", self.times, AnyTimes, "ag.times.Linear()")
        if isinstance(self.times, Conditions):
            raise ArgumentTypeError("Conditions: times must be worker times without conditions.")
        if not isinstance(self.conditions, tuple | list):
            raise ArgumentTypeError(
                f"Conditions: conditions must be several, as in (ag.times.Outages(100),), got "
                f"{short_repr(self.conditions)}."
            )
        object.__setattr__(self, "conditions", tuple(self.conditions))
        taken: dict[str, Condition] = {}
        for condition in self.conditions:
            check_type("Conditions", "a condition", condition, Condition, "ag.times.Outages(100)")
            if condition.about in taken:
                raise AsgradError(
                    f"Conditions: {taken[condition.about].name!r} and {condition.name!r} are both "
                    f"about {condition.about}; give one of them."
                )
            taken[condition.about] = condition

    @property
    def label(self) -> str:
        """The times and their conditions, as the command line takes them."""
        return "+".join([self.times.label, *(condition.label for condition in self.conditions)])

    @property
    def things(self) -> tuple[Any, ...]:
        """The times, and the conditions under which they are."""
        return (self.times, *self.conditions)

    def sized(self, code: PayloadSize, dim: int | None = None, itemsize: int = 8) -> Conditions:
        """Return the times where messages have the bytes that are left open, as far as known."""
        sized = tuple(condition.sized(code, dim, itemsize) for condition in self.conditions)
        return Conditions(self.times, sized)

    def begin(self, n_workers: int, seed: int) -> Clock:
        """Return the clock of a run; all that is random follows from `seed`."""
        clock = self.times.begin(n_workers, seed)
        for condition in self.conditions:
            clock = condition.called(clock.names).add_to(clock, n_workers)
        return clock


def parse_times(owner: str, said: Any) -> AnyTimes:
    """Return the worker times that an argument is: an object, a text, or a tuple with conditions.

    The path of a recorded run or of a table stands for what was measured there, unless it is the
    name of worker times.

    Raises
    ------
    AsgradError
        If a name or a parameter is unknown, a value is refused, or it is none.
    """
    parts = _parts(owner, said)
    if len(parts) == 1 and isinstance(parts[0], AnyTimes):
        return parts[0]
    if parts and isinstance(parts[0], Condition):
        raise AsgradError(
            f"{owner}: times {short_repr(said)}: {parts[0].name!r} is a condition; it follows worker "
            f"times, as in linear+{parts[0].name}."
        )
    check_type(owner, "times", parts[0] if parts else said, AnyTimes, _REMEDY)
    for part in parts[1:]:
        check_type(owner, "a condition", part, Condition, "ag.times.Outages(100)")
    first, rest = parts[0], tuple(parts[1:])
    if isinstance(first, Conditions):
        return Conditions(first.times, (*first.conditions, *rest))
    return Conditions(first, rest)


def known_workers(times: AnyTimes) -> int | None:
    """Return of how many workers times are, if they say so: those that were measured, or listed."""
    inner = times.times if isinstance(times, Conditions) else times
    if isinstance(inner, Measured):
        return inner.n_workers
    if isinstance(inner, ScaledTimes) and isinstance(inner.scale, tuple):
        return len(inner.scale)
    return None


def _parts(owner: str, said: Any) -> list[Any]:
    """Return the objects that an argument consists of."""
    if isinstance(said, tuple):
        return [part for each in said for part in _parts(owner, each)]
    if isinstance(said, Path):
        return [measured_at(said) or said]
    if not isinstance(said, str):
        return [said]
    room = import_module("asgrad.times")
    texts = [text.strip() for text in split(said, r"\+(?![\d.])")]
    if not said.strip():
        raise AsgradError(
            f"{owner}: times must say something, such as 'linear', got {short_repr(said)}."
        )
    if not all(texts):
        raise AsgradError(f"{owner}: times {short_repr(said)}: a '+' joins two parts; one is missing.")
    return [_part(owner, room, text) for text in texts]


def _part(owner: str, room: ModuleType, text: str) -> Any:
    """Return the object that one name, or one path, stands for."""
    name = text.partition(":")[0].strip()
    if name not in catalogue(room):
        if (measured := measured_at(text)) is not None:
            return measured
        if re.fullmatch(r"[\d.]+([,;/ ]+[\d.]+)*", text):
            seconds = "/".join(re.findall(r"[\d.]+", text))
            raise AsgradError(
                f"{owner}: times must say what the numbers are: seconds for each worker are "
                f"fixed:{seconds}, got {short_repr(text)}."
            )
        if "/" in name or "." in name:
            raise AsgradError(
                f"{owner}: times: no recorded run or table at {short_repr(text)}. A path with a + in it "
                'is written from-table:"PATH", or from-run:"PATH".'
            )
    return build("worker times", room, text)
