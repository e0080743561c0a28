"""The list of experiments that `asgrad paper` prints, grouped by paper."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from asgrad.experiments.papers.summary import wrap

_PAPERS = {
    "arXiv 2310.20452": "AsGrad",
    "arXiv 2206.08307": "Sharper Convergence Guarantees",
    "arXiv 2001.05918": "Elastic Consistency",
    "arXiv 2206.07638": "Asynchronous SGD under arbitrary delays",
    "arXiv 2006.08085": "DeTAG",
    "JMLR 24(93), 2023": "DeTAG, journal version",
    "arXiv 2005.06706": "MixML",
    "arXiv 1905.11845": "PASSM",
    "arXiv 2203.06638": "LAP-SGD, LPP-SGD and FSGDLA",
    "arXiv 2111.08617": "CGX",
    "arXiv 2306.06098": "EFCP",
}
"""Titles by a part of the reference, in the order of the list. Other references follow."""


def format_experiments(rows: Sequence[Mapping[str, str]]) -> str:
    """Return the list for `rows` with name, description, reference, based_on and data."""
    headings = {key: f"{title} ({key})" for key, title in _PAPERS.items()}
    groups: dict[str, list[str]] = {heading: [] for heading in headings.values()}
    width = max(len(row["name"]) for row in rows) + 2
    for row in rows:
        text = row["description"]
        if row["based_on"] != "full text":
            text += f" Our test, based on the {row['based_on']}."
        if row["data"]:
            text += f" Data: {row['data']}."
        reference = row["reference"] or "Other experiments"
        heading = next((headings[key] for key in headings if key in reference), reference)
        groups.setdefault(heading, []).append(wrap(f"{row['name']:{width}}{text}", 2, width + 2))
    return "\n\n".join("\n".join([heading, *lines]) for heading, lines in groups.items() if lines)
