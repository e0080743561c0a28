"""Sweep, extend the sweep, and export tables and figures (sweeps.md, publishing.md)."""

import csv
from pathlib import Path

from golden import command, expect, expect_among

import asgrad as ag


def problem(workers):
    return ag.problems.Logistic(
        "breast-cancer", n_workers=workers, split="label", batch=8, regularization=0.01
    )


options = {"stepsizes": [0.05, 0.2], "until_time": 30, "seeds": 1, "evaluations": 10, "out": "s"}
ag.sweep(problem, "linear", ["sync", "pure"], vary={"workers": [2, 3]}, **options)
sweep = ag.sweep(problem, "linear", ["sync", "pure"], vary={"workers": [2, 3, 4]}, resume=True,
                 **options)  # fmt: skip
expect("workers", [point.settings["workers"] for point in sweep.points])
expect("norms", [c.gradient_norm for point in sweep.points for c in point.comparison.cells])
frame = ag.Sweep.load("s").to_frame()
for column in ("workers", "method", "stepsize", "gradient_norm"):
    expect(f"frame {column}", frame[column].tolist())
sweep.plot(x="workers").savefig("workers.pdf")

comparison = sweep.points[0].comparison
comparison.plot(methods=["pure"], labels={"pure": "Ours"}, metric="loss", x="step")
comparison.to_latex("table.tex", labels={"pure": "Ours"})
comparison.to_csv("table.csv")
assert "Ours" in Path("table.tex").read_text("utf-8")
assert "Ours" in comparison.to_markdown(labels={"pure": "Ours"})

command(
    "sweep --data breast-cancer --split label --vary workers=2,3 --methods sync,pure "
    "--lr 0.05,0.2 --until-time 30 --seeds 1 --evaluations 10 --out cli"
)
command("export cli --format svg")
command("export cli --format csv")
command("export cli --methods pure --label pure=Ours --out ours.md")
assert Path("cli/figure.svg").stat().st_size
assert "Ours" in Path("ours.md").read_text("utf-8")
with open("cli/table.csv", encoding="utf-8-sig") as file:
    rows = list(csv.DictReader(file))
expect("exported", [float(row["gradient_norm"]) for row in rows], 1e-5)
expect("reached", [row["reached"] for row in rows])
expect_among("exported columns", rows[0])
