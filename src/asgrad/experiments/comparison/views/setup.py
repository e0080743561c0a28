"""`Setup`: the full record of a comparison or a sweep, as text for an appendix."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from html import escape
from typing import Any

from asgrad._base.control_characters import mask_controls
from asgrad._base.encoding import printable
from asgrad._base.settings import DEFAULT, GIVEN, TUNED, Component, format_values, keep_shared
from asgrad._display.file_names import hide_folders, shorten_values
from asgrad._display.formatting import TEXT_WIDTH, abbreviate, html_paragraphs
from asgrad._display.labels import capitalize
from asgrad._display.table_formats import escape_latex, escape_markdown
from asgrad.experiments.comparison.findings.client_names import with_client_rate_key
from asgrad.experiments.comparison.findings.earlier_setup import get_record
from asgrad.experiments.comparison.findings.records import ComparisonLike, scenario_label
from asgrad.experiments.comparison.findings.setup_record import PROBLEM, RECIPE
from asgrad.experiments.comparison.views.method_selection import name_values, setting_text

_MAX_LINE_LENGTH = 1000  # characters; in a longer line, lists of numbers are abbreviated
_TABLE_OPTIONS = ("label", "owner", "drop", "features", "missing", "decimal", "header")
_INCOMPLETE = "That version stored no full record, so defaults may be missing."


class Setup:
    """Everything that decides a comparison or a sweep, as returned by their method `setup`.

    Print it for plain text. Each value of the problem, the worker times, the clients and the
    recipes is marked as given, tuned or default.

    Notes
    -----
    A comparison's header, its caption and the line "Not tuned" are derived from this record. The
    text, Markdown and LaTeX round computed numbers to six digits and shorten very long lists.
    They name files without their folders.
    `to_dict` and ``asgrad show --setup --json`` have the exact values.

    The record describes the problem before any redrawing. A method's steps, jobs and gradients are
    medians over the seeds that all methods share. Settings that all scenarios and sweep points
    share appear once, and a predefined recipe such as "fedavg" appears as its parts. The protocol,
    counts and checksums have no mark. Defaults that have no effect in their recipe are omitted.

    If the problem read no table, the options for tables are only in `to_dict` and JSON. The feature
    scaling is a table's preprocessing, or is measured on the stored samples. For a `TorchProblem`,
    the measurement needs one floating-point input tensor, and precedes `augment`.

    The line "Not tuned" names these values:

    - Each nonzero default number, except `wait`, `slack`, `stepsize_decay` and `epsilon`.
    - A tunable parameter that you set to its default, as in ``Buffered(10)``, because the label
      omits it.
    - A default choice in the first field of a method or part, such as ``graph=ring``.
    - Each switch that has its default, except `pseudo_gradient` and `distinct`. For example,
      "+top-k" shows ``feedback=false``.
      Switches appear only with ``--verbose``, and in CSV files and JSON.

    If two parts have a field of the same name, tables write ``choco.share`` and ``top-k.share``.
    A value that a stepsize rule derives from the run, such as the `concurrency` of "koloskova", is
    only in the full record, with one value per seed if they differ. Warnings on gossip that may be
    unstable are stored and shown with every table.

    Your own classes need no code to be recorded. The record has the fields of a dataclass, and
    other constructor arguments that are kept in attributes of the same name. Functions appear by
    name only, and class attributes and globals not at all.

    Text of your classes is recorded only if it is one word of at most 20 letters, digits,
    underscores or hyphens. Other text appears as ``<text>``. So does text in a private attribute,
    in a field with ``repr=False``, or under a name like key, token, secret or password. Resuming
    compares such text by a 16-bit checksum.

    A stored run without this record gives the labels, fingerprints, tuned values and notes that it
    has, and says that defaults may be missing.
    """

    def __init__(self, comparisons: Sequence[tuple[Mapping[str, object], ComparisonLike]]):
        self._records = [
            (", ".join(f"{name}={setting_text(x)}" for name, x in point.items()), get_record(run))
            for point, run in comparisons
        ]
        names = name_values(comparisons)
        self._points = [
            ", ".join(f"{name}={names[name, setting_text(x)]}" for name, x in point.items())
            for point, _ in comparisons
        ]

    def to_dict(self) -> dict[str, Any]:
        """Return the record with exact values, in types that JSON can hold.

        Returns
        -------
        dict
            "asgrad_version", "complete" (False without a stored record), the sentences of the
            "protocol", and "components". Each component has its "point" in a sweep, "scenario",
            "method", "role", "name" and "settings", which map a name to a "value" and a "source".
        """
        components = [
            {
                "point": point,
                "scenario": subject.scenario,
                "method": subject.label if subject.kind == RECIPE else "",
                "role": component.role,
                "name": component.name,
                "settings": {
                    name: {"value": setting.value, "source": setting.source}
                    for name, setting in component.settings.items()
                },
            }
            for point, record in self._records
            for subject in record.subjects
            for component in subject.components
        ]
        return {
            "asgrad_version": self._version,
            "complete": self._is_complete,
            "protocol": self._protocol,
            "components": components,
        }

    def to_markdown(self) -> str:
        """Return the record as Markdown, with one list per heading."""
        blocks = [escape_markdown(self._opening)]
        for heading, lines in self._list_sections():
            blocks.append(f"**{escape_markdown(heading)}**")
            blocks.append("\n".join(f"- {escape_markdown(line)}" for line in lines))
        return "\n\n".join(blocks) + "\n"

    def to_latex(self) -> str:
        """Return the record as LaTeX, with one list per heading. It needs no package."""
        blocks = [escape_latex(self._opening)]
        for heading, lines in self._list_sections():
            items = (rf"\item {escape_latex(line)}".replace("/", r"\slash{}") for line in lines)
            start = rf"\paragraph{{{escape_latex(heading)}}}\begin{{itemize}}\raggedright"
            blocks.append("\n".join([start, *items, r"\end{itemize}"]))
        return "\n\n".join(blocks) + "\n"

    @printable
    def __str__(self) -> str:
        """Return the record as printed by `asgrad show --setup`."""
        blocks = [textwrap.fill(self._opening, TEXT_WIDTH)]
        for heading, lines in self._list_sections():
            blocks.append("\n".join([heading, *map(_wrap, lines)]))
        return "\n\n".join(blocks)

    __repr__ = __str__

    def __eq__(self, other: object) -> bool:
        """Return True if both records have the same values and marks."""
        return isinstance(other, Setup) and self._records == other._records

    def _repr_html_(self) -> str:
        """Return the record as HTML, for notebooks and reports."""
        blocks = [html_paragraphs([self._opening])]
        for heading, lines in self._list_sections():
            items = "".join(f"<li>{escape(line)}</li>" for line in lines)
            blocks.append(f"<h3>{escape(heading)}</h3><ul>{items}</ul>")
        return f'<div style="overflow-wrap: anywhere">{"".join(blocks)}</div>'

    @property
    def _version(self) -> str:
        return " and ".join(dict.fromkeys(r.version for _, r in self._records if r.version))

    @property
    def _is_complete(self) -> bool:
        return all(record.is_complete for _, record in self._records)

    @property
    def _protocol(self) -> list[str]:
        return list(dict.fromkeys(text for _, record in self._records for text in record.protocol))

    @property
    def _opening(self) -> str:
        if not self._records:
            return "No point of the sweep has finished."
        version = f"Computed with asgrad {self._version or 'of an unrecorded version'}."
        caveat = [] if self._is_complete else [_INCOMPLETE]
        return mask_controls(" ".join([version, *caveat, *map(hide_folders, self._protocol)]))

    def _list_sections(self) -> Iterator[tuple[str, list[str]]]:
        """Yield each heading with its lines. What all points and scenarios share appears once."""
        sections: dict[str, dict[str, list[Component]]] = {}
        places: dict[str, None] = {}
        for point, (_, record) in zip(self._points, self._records, strict=True):
            for subject in record.subjects:
                place = ", ".join(filter(None, [point, scenario_label(subject.scenario)]))
                places[place] = None
                heading = f"method {subject.label}" if subject.kind == RECIPE else subject.kind
                summary = [Component("summary", subject.label)] if subject.kind == PROBLEM else []
                components = [
                    with_client_rate_key(_without_table_options(c)) for c in subject.components
                ]
                sections.setdefault(heading, {})[place] = [*summary, *components]
        for heading, by_place in sections.items():
            lines = list(_describe_section(by_place))
            if len(by_place) < len(places):
                lines.insert(0, f"only for {'; '.join(by_place)}")
            lines = [abbreviate(x) if len(x) > _MAX_LINE_LENGTH else x for x in lines]
            title = capitalize(abbreviate(hide_folders(heading)))
            yield mask_controls(title), list(map(mask_controls, lines))


def _without_table_options(component: Component) -> Component:
    """Drop the options for tables from a problem that read none, as a table needs a label."""
    settings = component.settings
    if not all(name in settings and settings[name].value is None for name in _TABLE_OPTIONS):
        return component
    kept = {name: setting for name, setting in settings.items() if name not in _TABLE_OPTIONS}
    return replace(component, settings=kept)


def _wrap(line: str) -> str:
    """Indent `line` and break it after spaces and slashes, but never within a number."""
    rows = ["  "]
    for word in re.split("(?<=[ /])", line):
        if rows[-1].strip() and len(rows[-1] + word.rstrip()) > TEXT_WIDTH:
            rows.append("    ")
        rows[-1] += word
    return "\n".join(map(str.rstrip, rows))


def _describe_section(by_place: Mapping[str, list[Component]]) -> Iterator[str]:
    """Yield the shared settings of each component, then those of single points and scenarios."""
    groups: dict[tuple[str, int], dict[str, Component]] = {}
    for place, components in by_place.items():
        for index, component in enumerate(components):
            n_before = sum(other.role == component.role for other in components[:index])
            groups.setdefault((component.role, n_before), {})[place] = component
    for group in groups.values():
        shared = keep_shared(list(group.values())) if len(group) == len(by_place) else None
        if shared and (shared.name or shared.settings):
            yield f"{shared.role}: {_describe_component(shared)}"
        places: dict[str, list[str]] = {}
        for place, component in group.items():
            if shared:
                own = {k: s for k, s in component.settings.items() if k not in shared.settings}
                component = replace(component, name="", settings=own)
            if text := _describe_component(component):
                places.setdefault(text, []).append(place)
        role = next(iter(group.values())).role
        yield from (f"{role} ({'; '.join(names)}): {text}" for text, names in places.items())


def _describe_component(component: Component) -> str:
    """Return, for example, "choco; tuned: share=0.5; default: graph=ring, slack=1.0"."""
    texts = [hide_folders(component.name)]
    settings = component.settings
    unset = [name for name, s in settings.items() if s.source == DEFAULT and s.value in (None, "")]
    for source in ("", GIVEN, TUNED, DEFAULT):
        names = (name for name in settings if settings[name].source == source and name not in unset)
        if values := {name: settings[name].value for name in names}:
            texts.append(f"{source}: {format_values(shorten_values(values))}".removeprefix(": "))
    if unset:
        texts.append(f"unset by default: {', '.join(unset)}")
    return "; ".join(filter(None, texts))
