"""Measure the elastic consistency of typical systems, and update the table in the docs."""

import math
from collections.abc import Iterable
from pathlib import Path

from asgrad.experiments.consistency import SystemResult, systems
from asgrad.problems import Softmax

DOCS = Path(__file__).parents[1] / "docs"
BEGIN, END = "<!-- systems: made by make elastic -->\n", "<!-- end of systems -->\n"
COLUMNS = ["System", "Measured B", "Bound", "Ratio", "t_mix", "Loss"]
SYSTEMS = [
    "sync+faults:n=2",
    "pure",
    "pure+top-k:share=0.1,feedback=true",
    "pure+top-k:share=0.1",
    "pure+sign:feedback=true",
    "atomic",
    "passm",
    "variance-bounded",
]


def consistency_row(result: SystemResult) -> list[str]:
    """Return the cells of one system in the consistency table."""
    b = result.consistency
    bounded = b.bound < math.inf
    return [
        f"`{result.name}`",
        f"{b.measured:.2g}" if b.measured < 100 else f"{b.measured:.0f}",
        f"{b.bound:.2g}" if b.bound < 100 else f"{b.bound:.0f}" if bounded else "none",
        "" if math.isnan(b.ratio) else f"{b.ratio:.2g}",
        f"{b.mixing_time:.0f}" if b.mixing_time < math.inf else "",
        f"{result.loss:.4f}",
    ]


def write_table(page: Path, columns: list[str], rows: Iterable[list[str]]) -> None:
    """Replace the table between the two markers of a page."""
    before, _, rest = page.read_text("utf-8").partition(BEGIN)
    lines = (f"| {' | '.join(row)} |" for row in [columns, ["---"] * len(columns), *rows])
    table = "\n".join(lines)
    page.write_text(f"{before}{BEGIN}\n{table}\n\n{END}{rest.partition(END)[2]}", "utf-8")


if __name__ == "__main__":
    problem = Softmax("digits", n_workers=8, split="shared", batch=32)
    results = list(systems(problem, 0.1, SYSTEMS, steps=10_000))
    write_table(DOCS / "papers/elastic-consistency.md", COLUMNS, map(consistency_row, results))
