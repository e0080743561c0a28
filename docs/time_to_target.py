"""Draw images/time-to-target.png for reference/tuning.md: python docs/time_to_target.py."""

from __future__ import annotations

from pathlib import Path

from matplotlib.figure import Figure

import asgrad as ag
from asgrad.experiments.statistics import forgiving_curve

_EASY_TARGET = 1.6
_TARGET = 0.8


def main() -> None:
    """Annotate one run with the times that `compare` reports for two targets."""
    problem = ag.problems.Softmax(
        "digits", n_workers=4, split="shared", batch=4, regularization=0.01
    )
    comparison = ag.compare(
        problem,
        "exponential",
        ["pure"],
        metric="loss",
        target=[_EASY_TARGET, _TARGET],
        until_time=600,
        stepsizes=[0.17],
        seeds=1,
    )
    frame = comparison.to_frame(all_evaluations=True)
    regular = frame[~frame.dense]
    regular = regular.assign(smoothed=forgiving_curve(regular.loss.values, regular.step.values))[1:]
    dense = frame[frame.dense][1:]
    early, sustained = (outcome.median_time for outcome in comparison.outcomes())
    first = comparison.outcomes("time_to_target")[1].median_time

    figure = Figure(figsize=(9, 3.4), layout="constrained")
    start, rest = figure.subplots(1, 2, width_ratios=[2, 3])
    start.plot(dense.time, dense.loss, ".-", color="#009E73", label="dense start")
    for axes, target in (start, _EASY_TARGET), (rest, _TARGET):
        axes.plot(regular.time, regular.loss, "o", markersize=4, label="regular evaluations")
        axes.axhline(target, color="gray", dashes=(4, 3), linewidth=1, label=f"target {target}")
    rest.plot(regular.time, regular.loss, color="C0", linewidth=0.5)
    rest.plot(regular.time, regular.smoothed, color="#D55E00", label="smoothed curve")
    for axes, text, point, offset in (
        (start, "sustained time", (early, _EASY_TARGET), (20, 18)),
        (rest, "first crossing", (first, _TARGET), (-72, -45)),
        (rest, "sustained time", (sustained, _TARGET), (10, 55)),
    ):
        label = f"{text}:\n{point[0]:.3g} s"
        arrow = {"arrowstyle": "->"}
        axes.annotate(label, point, offset, textcoords="offset points", arrowprops=arrow)
    start.set(xlim=(0, 45), ylabel="training loss", title="The start of a run")
    rest.set(xlim=(0, 600), ylim=(0.75, 0.92), title="The same run, near its final loss")
    for axes in start, rest:
        axes.set_xlabel("simulated time (s)")
        axes.legend(frameon=False, loc="upper right")
    figure.savefig(Path(__file__).parent / "images" / "time-to-target.png", dpi=110)


if __name__ == "__main__":
    main()
