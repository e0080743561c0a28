"""Regenerate the catalog and the theorem table in the docs from the registry."""

import re
import runpy
import sys
from pathlib import Path

from asgrad import gossip, graphs, methods, stepsizes, times
from asgrad._utils.catalog import catalogue, describe_classes
from asgrad.memory import schemes
from asgrad.recipes.parser import component_packages
from asgrad.theorems import GRADIENT
from asgrad.theorems.formulas import format_formula

DOCS = Path(__file__).parents[1] / "docs"
sys.path.append(str(DOCS))  # reference.py imports its neighbors
TITLES = runpy.run_path(str(DOCS / "reference.py"))["TITLES"]  # titles of the API pages


def link_arxiv(text: str) -> str:
    """Turn the arXiv numbers in a citation into Markdown links."""
    return re.sub(r"\b\d{4}\.\d{4,5}\b", r"[\g<0>](https://arxiv.org/abs/\g<0>)", text)


def names() -> str:
    """Return one table per component family, with names, summaries and references."""
    parts = set(component_packages().values()) - {
        component_packages()[kind] for kind in ("method", "gossip", "recipe")
    }
    tables = []
    for package in (*component_packages().values(), times, graphs, schemes):
        rows = [("Name", "Description", "Reference"), ("---",) * 3]
        for name, _, sentence, reference in describe_classes(package):
            text = sentence.replace("|", r"\|")
            rows.append((f"`{'+' * (package in parts)}{name}`", text, link_arxiv(reference)))
        width = 3 if any(row[2] for row in rows[2:]) else 2
        lines = (f"| {' | '.join(row[:width])} |" for row in rows)
        tables.append("\n".join([f"## {TITLES[package.__name__.rpartition('.')[2]]}\n", *lines]))
    return "\n\n".join(tables)


def theorems() -> str:
    """Return the table of theorems, with stepsize, bound, conditions and source."""
    lines = [
        "| Method | γ (minimum of) | Bound (sum of) | Conditions | Source |",
        "|---|---|---|---|---|",
    ]
    for plus, package in (("", methods), ("", gossip), ("+", stepsizes)):
        for name, cls in catalogue(package).items():
            for theorem in cls.theorems:
                formulas = theorem.stepsize.values(), theorem.rate.values(), theorem.conditions
                cells = ["<br>".join(map(format_formula, each)) for each in formulas]
                order = "; up to constants" if theorem.up_to_constants else ""
                about = "" if theorem.bounds == GRADIENT else f"; bounds {theorem.bounds}"
                row = [f"`{plus}{name}`", *cells, f"{link_arxiv(theorem.source)}{order}{about}"]
                lines.append(f"| {' | '.join(row)} |")
    return "\n".join(lines)


TABLES = {"names": names, "theorems": theorems}
DOCUMENTS = DOCS / "methods/catalog.md", DOCS / "theory/guarantees.md"


def update_tables(text: str) -> str:
    """Return a document with its generated tables brought up to date."""
    for name, table in TABLES.items():
        begin, end = f"<!-- {name}: made by make tables -->\n", f"<!-- end of {name} -->\n"
        if begin in text:
            before, _, rest = text.partition(begin)
            text = f"{before}{begin}\n{table()}\n\n{end}{rest.partition(end)[2]}"
    return text


if __name__ == "__main__":
    for document in DOCUMENTS:
        document.write_text(update_tables(document.read_text("utf-8")), "utf-8")
