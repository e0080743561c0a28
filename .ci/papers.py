"""Copy the results of paper reproductions into the docs: python .ci/papers.py RUN...

RUN is a folder written by `asgrad paper`. In docs/papers/, its verdicts replace the tables after
the line `<!-- verdicts: NAME -->`, and its measurements.csv becomes values/NAME.csv. Its
summary.csv replaces the tables after `<!-- summary: NAME -->`, and its figure replaces NAME.png if
a page shows that file.

The folder RUN-seed1, written by the same command with the setting seed=1, supplies the verdicts on
a second set of seeds. A claim with two different conclusive verdicts is published as inconclusive.

The script does not write ResNet-20's ratios by seed. A test checks them against
values/elastic-resnet-memory-runs.csv, which has each run's last row of measured.parquet.
"""

import csv
import re
import shutil
import sys
import tomllib
from pathlib import Path

from asgrad.experiments.papers.summary import TITLES, Entry, Quantity, summarize
from asgrad.experiments.papers.verdict import INCONCLUSIVE

DOCS = Path(__file__).parents[1] / "docs" / "papers"
MAX_COLUMNS = 6
SETTINGS = ("scenario", "steps", "virtual seconds")


def read_rows(path: Path) -> list[list[str]]:
    """Return the rows of a CSV file, including the header."""
    with open(path, encoding="utf-8", newline="") as file:
        return list(csv.reader(file))


def format_table(header: list[str], *rows: list[str]) -> str:
    """Return a Markdown table, with the minus sign that the text around it has."""
    table = "".join(f"|{'|'.join(row)}|\n" for row in (header, ["---"] * len(header), *rows))
    return re.sub(r"(?<=[|( ])-(?=\d)", "−", table)


def format_status(status: str, repeated: str) -> str:
    """Return a verdict, and the one with `seed=1` if that differs."""
    if repeated in (status, ""):
        return status
    if INCONCLUSIVE in (status, repeated):
        return f"{status} (`seed=1`: {repeated})"
    return f"{INCONCLUSIVE} (`seed=0`: {status}; `seed=1`: {repeated})"


def format_value(quantity: Quantity) -> str:
    """Return our value, with its interval if there is only one scenario."""
    interval = re.search(r" \([^()]+ to [^()]+\)$", quantity.details[0])
    return quantity.ours + (interval[0] if interval and len(quantity.values) == 1 else "")


def format_claims(title: str, entries: list[Entry], second: dict[str, str]) -> str:
    """Return a table with one row per quantity, and without empty columns.

    `second` holds the verdicts on the second set of seeds, by claim.
    """
    rows = [[title, "Verdict", "Quantity", "Threshold", "Paper", "Ours"]]
    for entry in entries:
        heading = [entry.claim, format_status(entry.status, second.get(entry.claim, ""))]
        for item in entry.quantities:
            rows.append([*heading, item.name, item.threshold, item.paper, format_value(item)])
            heading = ["", ""]
    columns = [column for column in zip(*rows, strict=True) if any(column[1:])]
    return format_table(*map(list, zip(*columns, strict=True)))


def format_entries(name: str, entries: list[Entry], second: dict[str, str]) -> str:
    """Return the tables of the paper's claims and of ours, and a link to all values."""
    tables = []
    for source, title in TITLES.items():
        if selected := [entry for entry in entries if entry.source == source]:
            tables.append(format_claims(title, selected, second))
    return "\n".join([*tables, f"[All values and intervals](values/{name}.csv)\n"])


def format_verdicts(name: str, run: Path) -> str:
    """Return the verdicts of a run, with those of its repetition if there is one."""
    entries = summarize(read_rows(run / "measurements.csv")[1:])
    repetition = run.with_name(f"{run.name}-seed1")
    if not repetition.exists():
        print(f"{run} is unconfirmed: there is no {repetition}", file=sys.stderr)
        return format_entries(name, entries, {})
    second = {claim: status for claim, status, *_ in read_rows(repetition / "verdicts.csv")}
    return format_entries(name, entries, second)


def format_wide_table(*rows: list[str]) -> str:
    """Return a table in parts of at most `MAX_COLUMNS` columns, which share the first two."""
    step = MAX_COLUMNS - 2
    return "\n".join(
        format_table(*(row[:2] + row[start : start + step] for row in rows))
        for start in range(2, len(rows[0]), step)
    )


def format_cell(column: str, text: str) -> str:
    """Return a recipe as code, a label as it is, and a number with three significant digits."""
    if column in ("recipe", "system", "scenario"):
        return f"`{text}`" if column == "recipe" else text
    return format(float(f"{float(text):.3g}"), "g")


def format_summary(run: Path) -> str:
    """Return the summary table of a run, without the `SETTINGS` that all rows share."""
    header, *rows = read_rows(run / "summary.csv")
    columns = zip(
        header, *(map(format_cell, header, row, strict=True) for row in rows), strict=True
    )
    kept = [column for column in columns if column[0] not in SETTINGS or len(set(column[1:])) > 1]
    return format_wide_table(*map(list, zip(*kept, strict=True)))


def replace_tables(page: str, kind: str, name: str, tables: str) -> str:
    """Return `page` with the tables after the marker `<!-- kind: name -->` replaced."""
    marker = f"<!-- {kind}: {name} -->\n"
    old = r"(\n?\|.*\n)*(\n\[All values.*\n)?"
    return re.sub(re.escape(marker) + old, lambda _: marker + tables, page)


if __name__ == "__main__":
    for run in map(Path, sys.argv[1:]):
        name = tomllib.loads((run / "settings.toml").read_text("utf-8"))["experiment"]
        verdicts = format_verdicts(name, run)
        for path in DOCS.glob("*.md"):
            page = path.read_text("utf-8")
            if f"({name}.png)" in page:
                shutil.copyfile(run / "figures" / "paper.png", DOCS / f"{name}.png")
            if f"<!-- verdicts: {name} -->" in page or f"(values/{name}.csv)" in page:
                shutil.copyfile(run / "measurements.csv", DOCS / "values" / f"{name}.csv")
            if (run / "summary.csv").exists():
                page = replace_tables(page, "summary", name, format_summary(run))
            path.write_text(replace_tables(page, "verdicts", name, verdicts), "utf-8")
