"""The grid of a sweep: its varied settings, and their combinations, which are called points."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import product
from numbers import Integral, Real
from pathlib import PurePath
from typing import Any

from asgrad._base.specs import label
from asgrad.errors import ArgumentTypeError, AsgradError, pluralize, short_repr
from asgrad.experiments.sweeps.folder import Label
from asgrad.problems import Problem

_MAX_POINTS = 100_000
_EXAMPLE = "vary={'workers': [2, 4, 8]} (--vary workers=2,4,8)"


@dataclass(frozen=True, eq=False)
class Point:
    """One combination of a sweep's varied settings, for which one comparison is run.

    `settings` maps each setting's name to the label shown in tables, and `values` to the value
    itself.
    """

    settings: dict[str, Label]
    values: dict[str, Any]

    @contextmanager
    def named_in_errors(self) -> Iterator[None]:
        """Append this point's settings to the message of any `AsgradError` raised in the block."""
        try:
            yield
        except AsgradError as error:
            text = str(error)
            if text.startswith("compare: "):
                text = f"sweep{text.removeprefix('compare')}"
            where = ", ".join(f"{name}={value}" for name, value in self.settings.items())
            error.args = (f"{text} The point is {where}.",)
            raise


@dataclass(frozen=True)
class Grid:
    """The varied settings of a sweep, each with its values by label.

    A label is the number or string that stands for a value in tables and folder names.
    """

    axes: dict[str, dict[Label, Any]]

    @classmethod
    def parse(cls, vary: object) -> Grid:
        """Validate the argument `vary` of `sweep` and return the grid that it describes."""
        if not isinstance(vary, Mapping) or not all(isinstance(name, str) for name in vary):
            raise ArgumentTypeError(
                f"sweep: vary must map names to values, as in {_EXAMPLE}, got {short_repr(vary)}."
            )
        if not vary:
            raise AsgradError(f"sweep: vary must name at least one setting, as in {_EXAMPLE}.")
        if "metric" in vary:
            raise AsgradError(
                "sweep: metric cannot be varied, because all points share one target. The table "
                "holds the final value of every metric; run one sweep per tuning metric."
            )
        return cls({name: _label_values(name, values) for name, values in vary.items()})

    def __post_init__(self) -> None:
        if (size := math.prod(map(len, self.axes.values()))) > _MAX_POINTS:
            raise AsgradError(
                f"sweep: vary may have at most {_MAX_POINTS:,} combinations, got {size:,}; use "
                "fewer values."
            )

    @property
    def labels(self) -> dict[str, list[Label]]:
        """The labels of all values of each varied setting, by the setting's name."""
        return {name: list(axis) for name, axis in self.axes.items()}

    @property
    def opaque(self) -> list[str]:
        """The settings whose values, such as problems, cannot be restored from saved labels."""
        return [
            name
            for name, axis in self.axes.items()
            if not all(isinstance(v, Real | str) and v == key for key, v in axis.items())
        ]

    def describe_size(self) -> str:
        """Return one line that states the number of points and how many values each setting has."""
        sizes = [f"{pluralize(len(axis), 'value')} of {name}" for name, axis in self.axes.items()]
        count = math.prod(map(len, self.axes.values()))
        return f"sweep: {pluralize(count, 'point')} ({' × '.join(sizes)})"

    def points(self) -> list[Point]:
        """Return all combinations of the settings' values; the last setting changes fastest."""
        return [
            Point(
                dict(zip(self.axes, labels, strict=True)),
                {name: self.axes[name][key] for name, key in zip(self.axes, labels, strict=True)},
            )
            for labels in product(*self.axes.values())
        ]

    def extending(self, labels: Mapping[str, list[Label]], opaque: Iterable[str]) -> Grid:
        """Return the union of this grid and that of a resumed sweep.

        `labels` lists the saved labels of each setting. `opaque` names the settings whose values
        cannot be restored from their labels, and must therefore be in this grid again.
        """
        if new := sorted(self.axes.keys() - labels.keys()):
            raise AsgradError(
                f"sweep: a resumed sweep can get new values of {', '.join(labels)}, but cannot "
                f"vary another setting, got {new[0]!r}; start a new sweep."
            )
        for name in opaque:
            if missing := [key for key in labels[name] if key not in self.axes.get(name, {})]:
                raise AsgradError(
                    f"sweep: the resumed sweep stores only the label of {name}="
                    f"{short_repr(missing[0])}; pass its value again in vary."
                )
        return Grid(
            {
                name: _sort_numbers({key: key for key in keys} | self.axes.get(name, {}))
                for name, keys in labels.items()
            }
        )


def make_label(name: str, value: Any) -> Label:
    """Return the number or string that identifies a `value` of the setting `name`."""
    if isinstance(value, bool | str):
        return value
    if isinstance(value, Integral):
        return int(value)
    if isinstance(value, Real) and math.isfinite(value):
        return float(value)
    if value is None or isinstance(value, Real | PurePath):
        return str(value)
    if isinstance(value, list | tuple | range) and len(value) <= 32:
        return ",".join(str(make_label(name, item)) for item in value)
    if isinstance(getattr(value, "label", None), str):
        return str(value.label)
    if not isinstance(value, Problem) and isinstance(getattr(type(value), "name", None), str):
        return label(value)  # a method or a part of a recipe
    raise AsgradError(
        f"sweep: the values of {name} need names, as in vary={{{name!r}: {{'first': ..., "
        f"'second': ...}}}}, got {short_repr(value)}."
    )


def _label_values(name: str, values: Any) -> dict[Label, Any]:
    """Return the `values` of one setting, a sequence or a mapping from names, by label."""
    if isinstance(values, Mapping):
        pairs = [(make_label(name, key), value) for key, value in values.items()]
    elif isinstance(values, str) or not isinstance(values, Iterable):
        raise ArgumentTypeError(
            f"sweep: the values of {name} must be a list, got {short_repr(values)}."
        )
    else:
        items = values.tolist() if hasattr(values, "tolist") else values
        pairs = [(make_label(name, value), value) for value in items]
    axis = dict(pairs)
    if not axis or len(axis) < len(pairs):
        raise AsgradError(
            f"sweep: the values of {name} must be non-empty and have distinct labels, got "
            f"{short_repr([key for key, _ in pairs])}."
        )
    return _sort_numbers(axis)


def _sort_numbers(axis: dict[Label, Any]) -> dict[Label, Any]:
    """Sort a setting's values by label if all labels are numbers; otherwise keep their order."""
    if any(isinstance(key, str) for key in axis):
        return axis
    return {key: axis[key] for key in sorted(axis, key=float)}
