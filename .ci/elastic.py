"""Measure all systems anew, and write their table into docs/elastic.md: make elastic."""

import math
from pathlib import Path

from asgrad.experiments.consistency import SYSTEMS, SystemResult, systems
from asgrad.problems import Softmax

PAGE = Path(__file__).parents[1] / "docs" / "elastic.md"
BEGIN, END = "<!-- systems: made by make elastic -->\n", "<!-- end of systems -->\n"
HEAD = "| system | | B measured | bound | | ratio | t_mix | 2 M t_mix | loss | updates a second |"


def row(one: SystemResult) -> str:
    """Return a line of the table."""
    b = one.consistency
    bounded = b.bound < math.inf
    cells = [
        f"`{one.name}`",
        SYSTEMS[one.name],
        f"{b.measured:.2g}" if b.measured < 100 else f"{b.measured:.0f}",
        b.formula,
        f"{b.bound:.2g}" if b.bound < 100 else f"{b.bound:.0f}" if bounded else "none",
        "" if math.isnan(b.ratio) else f"{b.ratio:.2g}",
        *(f"{each:.0f}" if each < math.inf else "" for each in (b.mixing_time, b.mixed)),
        f"{one.loss:.4f}",
        "" if math.isnan(one.speed) else f"{one.speed:.0f}",
    ]
    return f"| {' | '.join(cells)} |"


def renewed(text: str, found: list[SystemResult]) -> str:
    """Return the page with a table of these systems."""
    before, _, rest = text.partition(BEGIN)
    table = "\n".join([HEAD, "|---" * (HEAD.count("|") - 1) + "|", *map(row, found)])
    return f"{before}{BEGIN}\n{table}\n\n{END}{rest.partition(END)[2]}"


if __name__ == "__main__":
    problem = Softmax("digits", n_workers=8, split="shared", batch=32)
    found = list(systems(problem, 0.1, steps=10_000))
    PAGE.write_text(renewed(PAGE.read_text("utf-8"), found), "utf-8")
