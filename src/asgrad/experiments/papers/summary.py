"""The short form of verdicts, for the terminal and the documentation.

It is built from the rows of measurements.csv, so that a stored run has one too.
"""

from __future__ import annotations

import math
import re
import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from asgrad.experiments.papers.verdict import OURS, PAPER, Verdict, measurement_rows

WIDTH = 100
TITLES = {PAPER: "Claim of the paper", OURS: "Our claim"}
_THRESHOLD = re.compile(r" (≥ \S+ and ≤ \S+|[≥≤] \S+)$")  # as `check` appends it
_INTERVAL = re.compile(r" \([^()]+ to [^()]+\)$")  # as `Estimate` prints it


@dataclass
class Quantity:
    """A measured quantity with its threshold, the paper's value, and ours by scenario."""

    name: str
    threshold: str
    paper: str
    values: dict[str, str] = field(default_factory=dict)

    @property
    def ours(self) -> str:
        """The range of the medians over the scenarios. Two scenarios are named.

        A ratio, whose name has the form "a / b", gets the sign ×.
        """
        medians = {case: _INTERVAL.sub("", text) for case, text in self.values.items()}
        numbers = {case: _parse_number(text) for case, text in medians.items()}
        if " / " in self.name:
            medians |= {
                case: f"{medians[case]}×" for case, x in numbers.items() if math.isfinite(x)
            }
        if len(distinct := set(medians.values())) == 1:
            return distinct.pop()
        labeled = {case: f"{text} ({case})" for case, text in medians.items()}
        if any(map(math.isnan, numbers.values())):  # a range would hide the missing values
            return ", ".join(labeled.values())
        lowest, *others, highest = sorted(numbers, key=numbers.__getitem__)
        shown = medians if others else labeled
        return f"{shown[lowest]} to {shown[highest]}"

    @property
    def details(self) -> list[str]:
        """Our value in each scenario, with its interval."""
        return [f"{case}: {text}" if case else text for case, text in self.values.items()]


@dataclass
class Entry:
    """A claim with its verdict and its quantities."""

    claim: str
    status: str
    source: str
    quantities: list[Quantity] = field(default_factory=list)


def summarize(rows: Iterable[Sequence[str]]) -> list[Entry]:
    """Return one entry per claim in `rows`, which have the columns of measurements.csv."""
    entries: dict[str, Entry] = {}
    quantities: dict[tuple[str, str, str], Quantity] = {}
    for claim, status, label, case, paper, ours, source in rows:
        entry = entries.setdefault(claim, Entry(claim, status, source))
        key = (claim, label, paper)
        if key not in quantities:
            name, *threshold = _THRESHOLD.split(label)
            quantities[key] = Quantity(name, "".join(threshold), paper)
            entry.quantities.append(quantities[key])
        quantities[key].values[case] = ours
    return list(entries.values())


def format_verdict(verdict: Verdict, substitute: str = "", *, verbose: bool = False) -> str:
    """Return a verdict as a few lines of text.

    Parameters
    ----------
    verdict : Verdict
        The verdict.
    substitute : str
        See `Reproduction`.
    verbose : bool
        Add the thresholds, the values by scenario and the rule.
    """
    (entry,) = summarize(measurement_rows([verdict]))
    status = f"{entry.status}, on {substitute}" if substitute else entry.status
    lines = [wrap(f"{TITLES[entry.source]}: {entry.claim}"), wrap(f"Verdict: {status}", 2)]
    for quantity in entry.quantities:
        paper = f"paper {quantity.paper}; ours " if quantity.paper else ""
        lines.append(wrap(f"{quantity.name or 'measured'}: {paper}{quantity.ours}", 2))
        if verbose:
            lines.append(wrap(f"threshold: {quantity.threshold or 'none'}", 4))
            lines += [wrap(text, 4) for text in quantity.details]
    if verbose:
        lines.append(wrap(f"Rule: {verdict.rule}", 2))
    return "\n".join(lines)


def wrap(text: str, indent: int = 0, hanging: int = 6) -> str:
    """Return `text` within `WIDTH` columns; its later lines are indented by `hanging`."""
    return textwrap.fill(
        text,
        WIDTH,
        initial_indent=" " * indent,
        subsequent_indent=" " * hanging,
        break_long_words=False,
        break_on_hyphens=False,
    )


def _parse_number(text: str) -> float:
    """Return the number or bound that `Estimate` prints as `text`, or NaN for any other text."""
    try:
        return float(text.lstrip("≥≤> ").replace("∞", "inf").replace("10⁶", "1e6"))
    except ValueError:
        return math.nan
