"""Copy verdicts and figures of reproduced papers into the docs: python .ci/papers.py RUN...

RUN is a folder that `asgrad paper` wrote. In docs/papers/ its verdicts take the place of the table
after the line `<!-- verdicts: NAME -->`, if there is one, its summary.csv likewise after
`<!-- summary: NAME -->`, and its figure that of NAME.png.
"""

import csv
import re
import shutil
import sys
import tomllib
from pathlib import Path

DOCS = Path(__file__).parents[1] / "docs" / "papers"


def table(run: Path) -> str:
    """Return a run's verdicts as a table."""
    lines = ["| the paper | here | measured |", "|---|---|---|"]
    with open(run / "verdicts.csv", encoding="utf-8") as file:
        lines += [
            f"| {row['claim']} | **{row['verdict']}** | {row['measured']} |"
            for row in csv.DictReader(file)
        ]
    return "\n".join(lines) + "\n"


def _three_digits(number: str) -> str:
    """Return a number rounded; a thousand has no exponent."""
    return format(float(f"{float(number):.3g}"), "g")


def summary(run: Path) -> str:
    """Return a run's summary as a table: words in the first column, then numbers."""
    with open(run / "summary.csv", encoding="utf-8") as file:
        names, *rows = csv.reader(file)
    cells = [[f"`{row[0]}`", *(_three_digits(number) for number in row[1:])] for row in rows]
    return "".join(f"| {' | '.join(row)} |\n" for row in (names, ["---"] * len(names), *cells))


def renewed(text: str, name: str, made: str, what: str = "verdicts") -> str:
    """Return a page with a run's table as it is now."""
    mark = f"<!-- {what}: {name} -->\n"
    return re.sub(rf"{re.escape(mark)}(\|.*\n)*", lambda _: mark + made, text)


if __name__ == "__main__":
    for run in map(Path, sys.argv[1:]):
        name = tomllib.loads((run / "settings.toml").read_text("utf-8"))["experiment"]
        shutil.copyfile(run / "figures" / "paper.png", DOCS / f"{name}.png")
        for page in DOCS.glob("*.md"):
            text = page.read_text("utf-8")
            if (run / "summary.csv").exists():
                text = renewed(text, name, summary(run), "summary")
            page.write_text(renewed(text, name, table(run)), "utf-8")
