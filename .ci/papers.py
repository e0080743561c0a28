"""Copy the results of paper reproductions into the docs: python .ci/papers.py RUN...

RUN is a folder written by `asgrad paper`. In docs/papers/, its verdicts replace the tables after
the line `<!-- verdicts: NAME -->`, its summary.csv replaces the table after
`<!-- summary: NAME -->`, and its figure replaces NAME.png if a page shows that file.

The folder RUN-seed1, written by the same command with the setting seed=1, supplies the verdicts on
a second set of seeds. A claim with two different conclusive verdicts is published as inconclusive.
"""

import csv
import re
import shutil
import sys
import tomllib
from pathlib import Path

from asgrad.papers.verdict import INCONCLUSIVE, make_tables

DOCS = Path(__file__).parents[1] / "docs" / "papers"


def read_rows(path: Path) -> list[list[str]]:
    """Return the rows of a CSV file, including the header."""
    with open(path, encoding="utf-8", newline="") as file:
        return list(csv.reader(file))


def format_table(header: list[str], *rows: list[str]) -> str:
    """Return a Markdown table."""
    return "".join(f"|{'|'.join(row)}|\n" for row in (header, ["---"] * len(header), *rows))


def format_verdicts(run: Path) -> str:
    """Return the verdict tables of a run, with the verdicts of its repetition if there is one."""
    tables = make_tables(read_rows(run / "measurements.csv")[1:])
    repetition = run.with_name(f"{run.name}-seed1")
    if not repetition.exists():
        print(f"{run} is unconfirmed: there is no {repetition}", file=sys.stderr)
        return "\n".join(format_table(*table) for table in tables)
    second = {claim: status for claim, status, *_ in read_rows(repetition / "verdicts.csv")}
    for header, *rows in tables:
        header.insert(2, "With `seed=1`")
        for row in rows:
            row.insert(2, second[row[0]] if row[0] else "")
            if len({row[1], row[2]} - {INCONCLUSIVE}) > 1:
                row[1] = f"{INCONCLUSIVE} (`seed=0`: {row[1]})"
    return "\n".join(format_table(*table) for table in tables)


def format_cell(column: str, text: str) -> str:
    """Return a recipe as code, a label as it is, and a number with three significant digits."""
    if column in ("recipe", "system", "scenario"):
        return f"`{text}`" if column == "recipe" else text
    return format(float(f"{float(text):.3g}"), "g")


def format_summary(run: Path) -> str:
    """Return the summary table of a run."""
    header, *rows = read_rows(run / "summary.csv")
    return format_table(header, *(list(map(format_cell, header, row)) for row in rows))


def replace_tables(page: str, kind: str, name: str, tables: str) -> str:
    """Return `page` with the tables after the marker `<!-- kind: name -->` replaced."""
    marker = f"<!-- {kind}: {name} -->\n"
    return re.sub(rf"{re.escape(marker)}(\n?\|.*\n)*", lambda _: marker + tables, page)


if __name__ == "__main__":
    for run in map(Path, sys.argv[1:]):
        name = tomllib.loads((run / "settings.toml").read_text("utf-8"))["experiment"]
        verdicts = format_verdicts(run)
        for path in DOCS.glob("*.md"):
            page = path.read_text("utf-8")
            if f"({name}.png)" in page:
                shutil.copyfile(run / "figures" / "paper.png", DOCS / f"{name}.png")
            if (run / "summary.csv").exists():
                page = replace_tables(page, "summary", name, format_summary(run))
            path.write_text(replace_tables(page, "verdicts", name, verdicts), "utf-8")
