"""How much the default search loses with two learning rates, and with users' own parameters.

Usage: python -m bench.tuning_losses [--rows two-rates own] [--first 1000] [--count 20]
                                     [--repetitions 2] [--resume]

Each number draws a setting (`settings.py`), whose best candidate comes from `brute_force.py`.
`compare` then tunes the method with several base seeds. All choices are judged on 24 other seeds,
against the best among them and that candidate. The loss is the ratio of the median times, in which
a miss counts as the budget. For a final value, it is the factor by which the best one reaches that
value sooner.

Use numbers below 1000 while you change the search. The best candidates are saved in
bench/results/tuning-losses, and computed only once. --resume also reads the saved losses.
"""

from __future__ import annotations

import argparse
import json
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

import asgrad as ag
from asgrad._base.files import replace_path
from asgrad.experiments.comparison.tuning.halving import Candidate
from bench.tuning_losses.brute_force import choose_target, find_best
from bench.tuning_losses.runs import Runs
from bench.tuning_losses.settings import ROWS, draw_setting, ranks_time

FOLDER = Path(__file__).parents[1] / "results" / "tuning-losses"
_SEEDS = range(600, 624)


def load(name: str, compute: Callable[[], Any], reuse: bool = True) -> Any:
    """Return the saved record `name`; compute and save it first if necessary."""
    path = FOLDER / f"{name}.json"
    if not (reuse and path.exists()):
        FOLDER.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".partial").write_text(json.dumps(compute()), "utf-8")
        replace_path(path.with_suffix(".partial"), path)
    return json.loads(path.read_text("utf-8"))


def find_reference(row: str, number: int) -> dict[str, Any]:
    """Return the target of a setting, if it has one, and its best candidate."""
    setting = draw_setting(row, number)
    goal = {"target": choose_target(Runs(setting))} if ranks_time(number) else {}
    return {"goal": goal, "best": find_best(Runs(setting | goal))}


def tune(setting: dict[str, Any], runs: Runs, seed: int) -> tuple[Candidate, float]:
    """Return the choice of `compare`, and the cost of its search in full runs."""
    comparison = ag.compare(**setting, seed=seed, seeds=1, threads=1, progress=False, force=True)
    if not comparison.complete:
        raise KeyboardInterrupt
    (tuned,) = comparison.tuning.settings
    values = [json.loads(each.partition("=")[2]) for each in tuned.parameter.split(",")]
    if runs.space.adds_momentum:  # its last entry is an index
        first = tuple(values[: len(runs.space.ranges) - 1])
        options = [(*first, index) for index in runs.space.ranges[-1].values]
        values = next(v for v in options if runs.space.describe(v) == tuned.parameter)
    results = comparison.tuning.results.values()
    seconds = sum(result.stepsizes.size * float(result.times[-1]) for result in results)
    return Candidate(tuple(values), tuned.stepsize), seconds / setting["until_time"]


def compute_loss(runs: Runs, chosen: Candidate, best: Candidate) -> float:
    """Return the time that `chosen` needs, over the time that `best` needs for the same loss."""
    score, budget = runs.get_score(chosen, _SEEDS), runs.plan.horizon.until_time
    if runs.plan.rule.by_time:
        return min(score, budget) / min(runs.get_score(best, _SEEDS), budget)
    curve = np.minimum.accumulate(runs.get_curve(best, _SEEDS))
    shares = np.linspace(0, 1, curve.size)
    return 1 / max(float(np.interp(-score, -curve, shares)), shares[1])


def measure(row: str, number: int, n_repetitions: int) -> list[dict[str, Any]]:
    """Return the choice, the loss and the cost of each tuning in one setting."""
    reference = load(f"best-{row}-{number}", partial(find_reference, row, number))
    setting = draw_setting(row, number) | reference["goal"]
    runs, (value, stepsize) = Runs(setting), reference["best"]
    tunings = [tune(setting, runs, seed) for seed in range(1, n_repetitions + 1)]
    rivals = [Candidate(tuple(value), stepsize), *(chosen for chosen, _ in tunings)]
    best = min(rivals, key=partial(runs.get_score, seeds=_SEEDS))
    return [
        {"chosen": chosen, "best": best, "loss": compute_loss(runs, chosen, best), "runs": cost}
        for chosen, cost in tunings
    ]


def main() -> None:
    """Measure the settings that the command line selects."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rows", nargs="+", default=ROWS, choices=ROWS)
    parser.add_argument("--first", type=int, default=1000)
    parser.add_argument("--count", type=int, default=20)
    parser.add_argument("--repetitions", type=int, default=2)
    parser.add_argument("--resume", action="store_true")
    arguments = parser.parse_args()
    warnings.simplefilter("ignore", ag.errors.AsgradWarning)
    for row in arguments.rows:
        tunings = []
        for number in range(arguments.first, arguments.first + arguments.count):
            compute = partial(measure, row, number, arguments.repetitions)
            own = load(f"{row}-{number}-{arguments.repetitions}", compute, arguments.resume)
            print(row, number, *(f"{each['loss']:.2f}" for each in own), flush=True)
            tunings += own
        losses = np.array([each["loss"] for each in tunings])
        print(
            f"{row}: {(losses > 1.15).sum()} of {losses.size} tunings lost over 1.15, and "
            f"{(losses > 1.5).sum()} over 1.5. The worst lost {losses.max():.2f}. "
            f"A search took {fmean(each['runs'] for each in tunings):.0f} runs."
        )


if __name__ == "__main__":
    main()
