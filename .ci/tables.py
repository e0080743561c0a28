"""Regenerate the catalog and the theorem table in the docs from the registry."""

import re
import runpy
import sys
from pathlib import Path
from types import ModuleType

from asgrad import gossip, graphs, methods, recipes, stepsizes, times
from asgrad._utils.catalog import catalogue
from asgrad.memory import schemes
from asgrad.recipes.parser import component_packages

DOCS = Path(__file__).parents[1] / "docs"
sys.path.append(str(DOCS))  # reference.py imports its neighbors
TITLES = runpy.run_path(str(DOCS / "reference.py"))["TITLES"]  # titles of the API pages
find_source = runpy.run_path(str(DOCS / "links.py"))["find_source"]
ARXIV_NUMBER = re.compile(r"\b\d{4}\.\d{4,5}\b")
CITATION = re.compile(r"\d{4}|et al\.")
SECONDARY = {
    "aced", "amsgrad", "assm", "ca2fl", "dasha", "drops", "fadas", "faults", "fedavg", "fedprox",
    "fsgdla", "mind-the-step", "muon", "mvr", "page", "passm", "private-momentum", "rescaled",
    "ringmaster-lmo", "s-ggt", "s-mfac", "sample-weights", "scaffold", "ssp",
}  # fmt: skip
"""Components with a rule that follows neither its paper's full text nor its authors' code."""


def link_arxiv(text: str) -> str:
    """Turn the arXiv numbers in a citation into Markdown links."""
    return ARXIV_NUMBER.sub(r"[\g<0>](https://arxiv.org/abs/\g<0>)", text)


def names() -> str:
    """Return the names of each component family, with links to their sources and papers."""
    parts = set(component_packages().values()) - {
        component_packages()[kind] for kind in ("method", "gossip", "recipe")
    }
    sections = []
    for package in (*component_packages().values(), times, graphs, schemes):
        entries = {
            link_page(package, name, package in parts) + link_paper(cls): cls
            for name, cls in catalogue(package).items()
        }
        if package is recipes:  # no written page describes them all
            text = "\n".join(f"- {entry} — {summary(cls)}" for entry, cls in entries.items())
        else:
            text = ",\n".join(entries)
        sections.append(f"## {TITLES[short_name(package)]}\n\n{text}")
    return "\n\n".join(sections)


def link_paper(cls: type) -> str:
    """Return a component's paper in parentheses, with a mark for a secondary source, or ""."""
    reference = getattr(cls, "reference", "")
    if not CITATION.search(reference):  # a textbook rule, or one of our own
        return ""
    number = ARXIV_NUMBER.search(reference)
    mark = "†" * (cls.name in SECONDARY)
    return f" ({link_arxiv(number[0]) if number else reference}){mark}"


def summary(cls: type) -> str:
    """Return the first line of a class's docstring."""
    return cls.__doc__.splitlines()[0]


def theorems() -> str:
    """Return one row per source of theorems, with the methods that it covers."""
    covered: dict[str, dict[str, None]] = {}
    for package in (methods, gossip, stepsizes):
        for name, cls in catalogue(package).items():
            for theorem in cls.theorems:
                source = re.sub(r", (constants from )?docs/\S+", "", theorem.source)
                source = re.sub(r"(?<=\d{4}\.\d{5}),.*", "", source)  # one row per paper
                source += "; up to constants" if theorem.up_to_constants else ""
                covered.setdefault(source, {})[link_page(package, name, package is stepsizes)] = (
                    None
                )
    rows = [f"| {link_arxiv(source)} | {', '.join(links)} |" for source, links in covered.items()]
    return "\n".join(["| Theorem | Covers |", "|---|---|", *rows])


def short_name(package: ModuleType) -> str:
    """Return the name of a package's folder in the API reference."""
    return package.__name__.rpartition(".")[2]


def link_page(package: ModuleType, name: str, is_part: bool) -> str:
    """Return a Markdown link to a component's source, which the build redirects to its page."""
    return f"[`{'+' * is_part}{name}`](../../{find_source(catalogue(package)[name])})"


TABLES = {"names": names, "theorems": theorems}
DOCUMENTS = DOCS / "methods/catalog.md", DOCS / "theory/theorems.md"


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
