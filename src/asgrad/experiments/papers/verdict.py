"""Verdicts on the claims of a paper, and the measurements that support them."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from asgrad.experiments.papers.estimate import Estimate, format_number

INCONCLUSIVE = "inconclusive"
PAPER, OURS = "paper", "ours"
"""Sources of a claim."""
MIN_FACTOR = 1.25
"""Smallest ratio that counts as a difference; smaller ones may be noise."""
LOSS_FACTOR = 1.05
"""The same for the final losses of tuned experiments. Losses on Fashion-MNIST level off far above
0, so `MIN_FACTOR` would hide several points of accuracy.
"""
MIN_SPEEDUP = 1.2
"""Smallest ratio of the times above the target that counts as faster in a tuned experiment."""
_STATUSES = {
    PAPER: ("reproduced", "partly reproduced", "not reproduced in our setting"),
    OURS: ("holds", "holds in part", "does not hold"),
}
_Value = Estimate | float | str


class Measurement(NamedTuple):
    """One measured value, paired with the paper's value.

    Attributes
    ----------
    quantity : str
        Name of the measured quantity.
    case : str
        Scenario in which it was measured; empty if there is only one.
    paper : str
        Value that the paper reports or predicts; empty if none is known.
    ours : str
        Measured value, formatted for display.
    """

    quantity: str
    case: str
    paper: str
    ours: str


MEASUREMENT_COLUMNS = ("claim", "verdict", *Measurement._fields, "source")
"""Columns of measurements.csv."""


@dataclass(frozen=True)
class Verdict:
    """Result of checking one claim against a run.

    Attributes
    ----------
    claim : str
        The statement that is checked.
    measured : str
        Summary of all measurements in one line.
    rule : str
        Criterion that the measurements must meet.
    by_step, by_time : bool, optional
        Whether the criterion is met at equal step counts and at equal time. None if the claim does
        not concern that axis or the run is inconclusive.
    measurements : tuple of Measurement
        The individual values.
    partial : bool
        Whether the criterion is met in some scenarios.
    source : {"paper", "ours"}
        Whether the paper makes the claim.
    """

    claim: str
    measured: str
    rule: str
    by_step: bool | None = None
    by_time: bool | None = None
    measurements: tuple[Measurement, ...] = ()
    partial: bool = False
    source: str = PAPER

    @property
    def status(self) -> str:
        """The verdict that is printed and saved.

        A claim of the paper is "reproduced", "partly reproduced" or "not reproduced in our
        setting". One of ours "holds", "holds in part" or "does not hold". Both may be
        "inconclusive".
        """
        results = {self.by_step, self.by_time} - {None}
        if not results:
            return INCONCLUSIVE
        met, partly_met, missed = _STATUSES[self.source]
        if results == {True}:
            return met
        return partly_met if True in results or self.partial else missed

    @property
    def outcome(self) -> str:
        """Whether the criterion is met, by axis.

        One of "holds", "does not hold", "holds by step but not by time", "holds by time but not by
        step" and "cannot be judged". Use `status` for display.
        """
        results = {self.by_step, self.by_time} - {None}
        if len(results) == 2:
            return f"holds by {'step but not by time' if self.by_step else 'time but not by step'}"
        if not results:
            return "cannot be judged"
        return "holds" if results == {True} else "does not hold"


class Check(NamedTuple):
    """One estimate compared with its threshold; see `check`."""

    measurement: Measurement
    axis: str
    result: bool | None


def check(
    quantity: str,
    estimates: Estimate | Mapping[str, Estimate],
    *,
    at_least: float = -math.inf,
    at_most: float = math.inf,
    axis: str = "step",
    paper: str = "",
    valid: bool | Mapping[str, bool] = True,
) -> list[Check]:
    """Compare the interval of a quantity with a threshold, in each scenario.

    Parameters
    ----------
    quantity : str
        Name of the quantity. The threshold is appended to it.
    estimates : Estimate or mapping
        One estimate, or one per scenario name.
    at_least, at_most : float
        The range that the claim requires.
    axis : {"step", "time"}
        Whether the runs are compared at equal step counts or at equal time.
    paper : str
        The paper's value, if known.
    valid : bool or mapping
        False, for all scenarios or by name, if the runs cannot decide the claim whatever they
        measured, for example because nothing was learned.
    """
    limits = (("≥", at_least), ("≤", at_most))
    rule = " and ".join(
        f"{sign} {format_number(limit)}" for sign, limit in limits if math.isfinite(limit)
    )
    checks = []
    for case, estimate in (
        estimates if isinstance(estimates, Mapping) else {"": estimates}
    ).items():
        is_valid = valid[case] if isinstance(valid, Mapping) else valid
        result = estimate.is_within(at_least, at_most) if is_valid else None
        measurement = Measurement(f"{quantity} {rule}", case, paper, str(estimate))
        checks.append(Check(measurement, axis, result))
    return checks


def judge(
    claim: str,
    checks: Sequence[Check],
    rule: str,
    *,
    source: str,
    context: Iterable[Measurement] = (),
) -> Verdict:
    """Return the verdict on a claim that requires all of `checks`.

    The claim is partly met if it is met in one scenario or on one axis, and missed in another.
    Otherwise one undecided scenario makes it inconclusive, since it could change the verdict.

    Parameters
    ----------
    claim : str
        The statement that is checked.
    checks : sequence of Check
        The results of `check`.
    rule : str
        How the quantities were measured, for verdicts.csv.
    source : {"paper", "ours"}
        Whether the paper makes the claim.
    context : iterable of Measurement
        Values that are shown but not judged.
    """
    groups: dict[tuple[str, str], list[bool | None]] = {}
    for item in checks:
        groups.setdefault((item.axis, item.measurement.case), []).append(item.result)
    results = {key: all_hold(group) for key, group in groups.items()}
    seen = set(results.values())
    by_axis: dict[str, bool | None] = {}
    if None not in seen or seen >= {True, False}:
        for axis, _ in results:
            by_axis[axis] = all_hold([results[key] for key in results if key[0] == axis])
    return make_verdict(
        claim,
        [*(item.measurement for item in checks), *context],
        rule,
        by_axis.get("step"),
        by_axis.get("time"),
        partial=seen >= {True, False},
        source=source,
    )


def make_verdict(
    claim: str,
    measurements: Iterable[Measurement],
    rule: str,
    by_step: bool | None = None,
    by_time: bool | None = None,
    *,
    partial: bool = False,
    source: str = PAPER,
) -> Verdict:
    """Return a `Verdict` whose one-line summary is built from `measurements`.

    See `Verdict` for the parameters.
    """
    measurements = tuple(measurements)
    values: dict[str, list[str]] = {}
    for item in measurements:
        text = f"{item.ours} ({item.case})" if item.case else item.ours
        values.setdefault(item.quantity, []).append(text)
    summary = "; ".join(f"{quantity}: {', '.join(texts)}" for quantity, texts in values.items())
    return Verdict(claim, summary, rule, by_step, by_time, measurements, partial, source)


def make_measurements(quantity: str, values: _Value | Mapping[str, _Value]) -> list[Measurement]:
    """Return the measurements of one quantity.

    Parameters
    ----------
    quantity : str
        Name of the quantity.
    values : Estimate, float, str or mapping
        One value, or one value per scenario name. Strings are used as they are.
    """
    by_case = values if isinstance(values, Mapping) else {"": values}
    return [Measurement(quantity, case, "", _format(value)) for case, value in by_case.items()]


def all_hold(results: Collection[bool | None]) -> bool | None:
    """Return whether all checks passed; None if that depends on inconclusive (None) ones."""
    return False if False in results else None if None in results else True


def any_holds(results: Collection[bool | None]) -> bool | None:
    """Return whether any check passed; None if that depends on inconclusive (None) ones."""
    return True if True in results else None if None in results else False


def _format(value: _Value) -> str:
    return str(value) if isinstance(value, Estimate | str) else format_number(value)


def measurement_rows(verdicts: Iterable[Verdict]) -> list[tuple[str, ...]]:
    """Return one row per measurement of `verdicts`, with the columns `MEASUREMENT_COLUMNS`."""
    return [
        (verdict.claim, verdict.status, *measurement, verdict.source)
        for verdict in verdicts
        for measurement in verdict.measurements or [Measurement("", "", "", verdict.measured)]
    ]
