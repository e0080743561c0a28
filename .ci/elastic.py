"""Measure the elastic consistency of all systems and update their table in the docs."""

import math
from pathlib import Path

from asgrad.experiments.consistency import SYSTEMS, SystemResult, systems
from asgrad.problems import Softmax

PAGE = Path(__file__).parents[1] / "docs/theory/elastic-consistency.md"
BEGIN, END = "<!-- systems: made by make elastic -->\n", "<!-- end of systems -->\n"
HEAD = (
    "| System | Description | Measured B | Bound (formula) | Bound | Ratio | t_mix | 2 M t_mix "
    "| Loss | Updates/s |"
)


def format_row(result: SystemResult) -> str:
    """Return the table row of one system."""
    b = result.consistency
    bounded = b.bound < math.inf
    cells = [
        f"`{result.name}`",
        SYSTEMS[result.name],
        f"{b.measured:.2g}" if b.measured < 100 else f"{b.measured:.0f}",
        b.formula,
        f"{b.bound:.2g}" if b.bound < 100 else f"{b.bound:.0f}" if bounded else "none",
        "" if math.isnan(b.ratio) else f"{b.ratio:.2g}",
        *(f"{value:.0f}" if value < math.inf else "" for value in (b.mixing_time, b.mixed)),
        f"{result.loss:.4f}",
        "" if math.isnan(result.speed) else f"{result.speed:.0f}",
    ]
    return f"| {' | '.join(cells)} |"


def update_table(text: str, results: list[SystemResult]) -> str:
    """Return the page with a table of these systems."""
    before, _, rest = text.partition(BEGIN)
    table = "\n".join([HEAD, "|---" * (HEAD.count("|") - 1) + "|", *map(format_row, results)])
    return f"{before}{BEGIN}\n{table}\n\n{END}{rest.partition(END)[2]}"


if __name__ == "__main__":
    problem = Softmax("digits", n_workers=8, split="shared", batch=32)
    results = list(systems(problem, 0.1, steps=10_000))
    PAGE.write_text(update_table(PAGE.read_text("utf-8"), results), "utf-8")
