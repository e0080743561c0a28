"""Write the tables of the docs anew that follow from what asgrad itself lists."""

import runpy
from pathlib import Path

from asgrad import gossip, graphs, methods, stepsizes, times
from asgrad._utils.registry import catalogue, describe_classes
from asgrad.memory import schemes
from asgrad.recipes.parser import rooms
from asgrad.theorems import GRADIENT
from asgrad.theorems.formulas import shown

DOCS = Path(__file__).parents[1] / "docs"
TITLES = runpy.run_path(str(DOCS / "reference.py"))["TITLES"]  # of the reference's pages


def names() -> str:
    """Return a table for each kind of thing that has a name: what it does, where it is from."""
    parts = set(rooms().values()) - {rooms()[kind] for kind in ("method", "gossip", "recipe")}
    tables = []
    for room in (*rooms().values(), times, graphs, schemes):
        rows = [("name", "what it does", "from"), ("---",) * 3]
        for name, _, sentence, reference in describe_classes(room):
            text = sentence.replace("|", r"\|")
            rows.append((f"`{'+' * (room in parts)}{name}`", text, reference))
        width = 3 if any(row[2] for row in rows[2:]) else 2
        lines = (f"| {' | '.join(row[:width])} |" for row in rows)
        tables.append("\n".join([f"## {TITLES[room.__name__.rpartition('.')[2]]}\n", *lines]))
    return "\n\n".join(tables)


def theorems() -> str:
    """Return the table of theorems: whose, the stepsize, the rate, the conditions, the source."""
    lines = ["| of | γ: the least of | bound: the sum of | if | from |", "|---|---|---|---|---|"]
    for plus, room in (("", methods), ("", gossip), ("+", stepsizes)):
        for name, cls in catalogue(room).items():
            for theorem in cls.theorems:
                formulas = theorem.stepsize.values(), theorem.rate.values(), theorem.conditions
                cells = ["<br>".join(map(shown, each)) for each in formulas]
                order = "; order only" if theorem.up_to_constants else ""
                about = "" if theorem.bounds == GRADIENT else f"; on {theorem.bounds}"
                row = [f"`{plus}{name}`", *cells, f"{theorem.source}{order}{about}"]
                lines.append(f"| {' | '.join(row)} |")
    return "\n".join(lines)


TABLES = {"names": names, "theorems": theorems}
DOCUMENTS = DOCS / "names.md", DOCS / "theory.md"


def renewed(text: str) -> str:
    """Return a document with its tables as they are now."""
    for name, table in TABLES.items():
        begin, end = f"<!-- {name}: made by make tables -->\n", f"<!-- end of {name} -->\n"
        if begin in text:
            before, _, rest = text.partition(begin)
            text = f"{before}{begin}\n{table()}\n\n{end}{rest.partition(end)[2]}"
    return text


if __name__ == "__main__":
    for document in DOCUMENTS:
        document.write_text(renewed(document.read_text("utf-8")), "utf-8")
