"""The conditions that draw the transfer time of each message from a time model."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from numbers import Real
from typing import Any, ClassVar, Self

import numpy as np

from asgrad._base.catalog import catalogue, exporting_package
from asgrad._base.component import replace_keeping
from asgrad._base.specs import format_value, get_fields, parse_value, split
from asgrad._base.subclasses import find_user_class
from asgrad.errors import AsgradError, check_positive, short_repr, unknown_name_error
from asgrad.times.base import AnyTimes, Clock, PayloadSize, Scale, check_scale, expand_scale
from asgrad.times.conditions import Condition, Conditions, parse_times
from asgrad.times.fixed import Fixed
from asgrad.times.links import DOWN, UP, Links, count_bytes
from asgrad.times.measured import Measured
from asgrad.times.owner_matching import pair_with_workers
from asgrad.times.rate_logs import rate_seconds, shifted_rate_seconds

_PROBED_DIMS = 1_000_000, 2_000_000  # a share that is equal for both needs no model size


@dataclass(frozen=True)
class Direction(Condition):
    """Base class of `Uplink` and `Downlink`."""

    times: AnyTimes = field(default_factory=Fixed)
    size: float | None = None
    share: Scale | None = None

    _direction: ClassVar[int]

    def __post_init__(self) -> None:
        caller = type(self).__name__
        object.__setattr__(self, "times", _parse_model(caller, self.times)._for_parts(self.about))
        if self.size is not None:
            check_positive(caller, "size", self.size)
        if self.share is not None:
            object.__setattr__(self, "share", check_scale(caller, "share", self.share))

    @classmethod
    def _split_spec(cls, spec: str) -> tuple[list[str], str]:
        """Return the items of a spec string that are the link's own, and its time model's spec."""
        names = {item.name for item in get_fields(cls)} - {"times"}
        own: list[str] = []
        model: list[str] = []
        for item in filter(None, map(str.strip, split(spec.partition(":")[2], ","))):
            key, equals, value = map(str.strip, item.partition("="))
            if equals and key in names:
                own.append(item)
            elif model:
                model.append(item)
            elif equals and key.isidentifier() and key != "times":
                raise unknown_name_error(f"parameter of {cls.name}", key, ["times", *sorted(names)])
            else:
                model.append(value if key == "times" else item)
                name = model[0].partition(":")[0]
                inner = catalogue(exporting_package(AnyTimes)).get(name)
                names -= {f.name for f in get_fields(inner or find_user_class([AnyTimes], name))}
        return own, ",".join(model)

    @property
    def label(self) -> str:
        """The spec string of the condition, as accepted by the command line."""
        given = ((f.name, getattr(self, f.name)) for f in get_fields(self) if f.name != "times")
        own = [f"{name}={format_value(value)}" for name, value in given if value is not None]
        return join_spec(self.name, own, self.times.label)

    def _get_link_times(self) -> AnyTimes:
        return self.times

    def _map_times(self, function: Callable[[AnyTimes], AnyTimes]) -> Self:
        times = function(self.times)
        return self if times is self.times else replace_keeping(self, times=times)

    def sized(self, code: PayloadSize, dim: int | None, itemsize: int) -> Self:
        """Return a copy with `size` and `share` filled in.

        See `AnyTimes.sized` for `code`, `dim` and `itemsize`.
        """
        size = self.size or (dim and float(dim * itemsize))
        if self.share is not None:
            return replace_keeping(self, size=size)
        dims = (dim,) if dim else (max(1, round(size / itemsize)),) if size else _PROBED_DIMS
        shares = [
            np.divide(count_bytes(code, self._direction, n, itemsize), n * itemsize) for n in dims
        ]
        if not np.array_equal(shares[0], shares[-1]):
            raise self._make_size_error("this recipe's compression")
        return replace_keeping(self, size=size, share=shares[0].tolist())

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return `clock` with drawn transfer times for each of the `n_workers` workers."""
        caller = type(self).__name__
        times = self.times
        if isinstance(times, Measured):
            times = pair_with_workers(caller, times, clock.names)
        own = times.begin(n_workers, (int(clock.key) + self._direction) % 2**62)
        share = 1.0 if self.share is None else self.share
        factors = expand_scale(caller, "share", share, n_workers)
        if self._direction == DOWN and factors.any():
            clock = clock._replace(whole_model=1 / factors.max())
        shapes = np.full(n_workers, float(own.shape))
        if own.seconds is shifted_rate_seconds:  # both directions enter at the same point
            own = times.begin(n_workers, (int(clock.key) + 2) % 2**62)
        if own.seconds in (rate_seconds, shifted_rate_seconds):  # not proportional to the size
            if self.size is None:
                raise self._make_size_error("a log of rates")
            shapes, factors = self.size * factors, np.sign(factors)
        clock = clock if clock.links.size else Links().add_to(clock, n_workers)
        transfers = list(clock.transfers)
        transfer = transfers[self._direction][1]._replace(
            scales=own.scales, shapes=shapes, key=own.key, factors=factors
        )
        transfers[self._direction] = own.seconds, transfer
        return clock._replace(transfers=tuple(transfers), names=clock.names or own.names)

    def _make_size_error(self, subject: str) -> AsgradError:
        return AsgradError(
            f"{type(self).__name__}: {subject} requires size, the model size in bytes. For 10 MB, "
            f"use {join_spec(self.name, ['size=1e7'], self.times.label)}"
        )


def join_spec(name: str, own: list[str], model: str) -> str:
    """Return the spec string of the link `name`; the inverse of `Direction._split_spec`."""
    return f"{name}:{','.join(own)},times={model}" if own else f"{name}:{model}"


def _parse_model(caller: str, spec: Any) -> AnyTimes:
    """Return the time model of a link, for which numbers are fixed seconds."""
    value: Any = parse_value(spec) if isinstance(spec, str) else spec
    numbers = list(value) if isinstance(value, tuple | list | np.ndarray) else [value]
    if numbers and all(isinstance(number, Real) for number in numbers):
        if not all(number >= 0 for number in numbers):
            raise AsgradError(f"{caller}: times must be seconds >= 0, got {short_repr(value)}.")
        return Fixed(value)
    try:
        times = parse_times(caller, value)
    except AsgradError as error:
        raise type(error)(f"{caller}: {str(error).removeprefix(f'{caller}: ')}") from error
    if isinstance(times, Conditions):
        raise AsgradError(f"{caller}: times must not have conditions, got {times.label}.")
    return times


@dataclass(frozen=True)
class Uplink(Direction):
    """Each upload takes a time that is drawn from a time model, a table or a log of rates.

    Examples
    --------
    Both workers compute for 1 s, and the second one then uploads for 4 s.

    >>> import asgrad as ag
    >>> ag.simulate("sync", "fixed+uplink:0.5/4", n_workers=2, steps=2).step_times.tolist()
    [5.0, 10.0]

    Parameters
    ----------
    times : worker times, str, float or sequence of float
        Seconds to send one uncompressed model. Numbers are fixed times. `FromRun` gives the
        uploads of its run. A message with an infinite time blocks the link until its job is
        cancelled or lost.
    size : float > 0, optional
        Size of the model in bytes, which `FromRates` needs. `compare` and `train` fill it in.
        `simulate` also derives the compression from it, with 8 bytes per parameter.
    share : float >= 0 or sequence of float, optional
        Size of a message relative to the model. By default it follows from the recipe. Use 1 for
        times that were measured with compression.

    Notes
    -----
    The time occupies the worker's link, and adds to that of `Links`. A `Times` subclass receives
    the `draw` of the message's job, and as `start` the time at which the link begins to send it.
    Computations, uploads and downloads have independent random streams.

    In a spec string, a parameter after the time model belongs to that model if it has one of that
    name, such as `share` of `Stragglers`.
    """

    name: ClassVar[str] = "uplink"
    about: ClassVar[str] = "uploads"
    _direction: ClassVar[int] = UP


@dataclass(frozen=True)
class Downlink(Direction):
    """Each download takes a time that is drawn from a time model, a table or a log of rates.

    See `Uplink` for `times`, `size` and `share`.
    """

    name: ClassVar[str] = "downlink"
    about: ClassVar[str] = "downloads"
    _direction: ClassVar[int] = DOWN
