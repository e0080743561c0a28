"""How much the search loses against the best parameter of `m-sync`, `ringmaster` and `ssp`.

Usage: python -m bench.tuned_parameters [--settings 24] [--first 0] [--processes N] [--resume]

A setting has a small perceptron on the digits, and 8 to 24 workers in two or three clusters of
equal speed. They share the data, or have random shards. Momentum is tuned. The budget is four times
the time of tuned `pure` with base seed 2.

With base seed 1, every `m` is tuned as a method of its own. So are the limits 1, 2, 4, ... up to
four times the workers, no limit, and for `ssp` also 0. The fastest one is the reference. It keeps
its learning rate, and runs on the 24 reporting seeds of base seed 0, with which `compare` tunes
the method. A tuning's loss is its median time over that of the reference. A miss counts as the
budget. Each setting is saved in bench/results/parameters when it ends.
"""

from __future__ import annotations

import argparse
import json
import shutil
import warnings
from pathlib import Path
from statistics import geometric_mean
from typing import Any

import numpy as np
from joblib import Parallel, delayed

import asgrad as ag
from asgrad._base.files import replace_path
from asgrad.experiments.comparison.variants.special_cases import SPECIAL_CASES, UNLIMITED

FOLDER = Path(__file__).parent / "results" / "parameters"
_LOSS = 1.15
_PILOT_GRADIENTS = 8000


def draw_setting(number: int) -> dict[str, Any]:
    """Return the arguments of `compare` in a setting, with a budget that is long for `pure`."""
    rng = np.random.default_rng(number)
    n = int(rng.integers(8, 25))
    slowdowns = [1, *sorted(rng.choice([2, 3, 5, 10], rng.integers(1, 3), replace=False))]
    edges = np.sort(rng.choice(np.arange(2, n), len(slowdowns) - 1, replace=False))
    seconds = np.repeat(slowdowns, np.diff([0, *edges, n]))
    problem = ag.problems.Perceptron(
        "digits", hidden=[int(rng.choice([12, 16, 24]))], n_workers=n,
        split=str(rng.choice(["shared", "shuffled"])), batch=int(rng.choice([4, 8])),
        gradient_norm=False, evaluation_rows=300,
    )  # fmt: skip
    return {
        "problem": problem,
        "times": f"fixed:{'/'.join(map(str, seconds))}{rng.choice(['', '+server'])}",
        "metric": "loss",
        "target": float(rng.choice([0.15, 0.25])),
        "until_time": _PILOT_GRADIENTS / float((1 / seconds).sum()),
        "evaluations": 40,
    }


def measure(setting: dict[str, Any], method: str, **options: Any) -> dict[str, Any]:
    """Tune `method`, and return its settings and its median time."""
    options = {"tune_momentum": True, "seeds": 24, "threads": 1, "progress": False} | options
    run = ag.compare(methods=[method], **setting, **options)
    if not run.complete:
        raise KeyboardInterrupt
    (outcome,), (tuned,) = run.outcomes(), run.tuning.settings
    median = min(outcome.median_time, setting["until_time"])
    return {"recipe": tuned.recipe, "stepsize": tuned.stepsize, "time": median}


def list_values(method: str, n_workers: int) -> list[int]:
    """Return the values of the method's parameter that brute force tries."""
    if method == "m-sync":
        return list(range(1, n_workers + 1))
    limits = [2**k for k in range((4 * n_workers).bit_length())]
    return [*([0] if method == "ssp" else []), *limits, UNLIMITED]


def run_setting(number: int, path: Path) -> None:
    """Save the reference and the tuned result, for each method in one setting."""
    warnings.simplefilter("ignore", ag.errors.AsgradWarning)
    setting = draw_setting(number)
    setting["until_time"] = 4 * measure(setting, "pure", seed=2, seeds=12)["time"]
    results = {}
    for method, case in SPECIAL_CASES.items():
        values = list_values(method, setting["problem"].n_workers)
        tried = [measure(setting, f"{method}:{case.parameter}={v}", seed=1) for v in values]
        best = min(tried, key=lambda each: each["time"])
        given = {"stepsizes": [best["stepsize"]], "tune_momentum": False}
        reference = measure(setting, best["recipe"], **given)
        results[method] = {"best": reference, "tuned": measure(setting, method)}
    path.with_suffix(".partial").write_text(json.dumps(results), "utf-8")
    replace_path(path.with_suffix(".partial"), path)


def print_table(settings: list[dict[str, Any]]) -> None:
    """Print the losses of each method."""
    print(f"| Method | Mean loss | Losses above {_LOSS} | Worst |")
    for method in SPECIAL_CASES:
        losses = [each[method]["tuned"]["time"] / each[method]["best"]["time"] for each in settings]
        print(
            f"| {method} | {geometric_mean(losses):.2f} "
            f"| {sum(loss > _LOSS for loss in losses)} of {len(losses)} | {max(losses):.2f} |"
        )


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--settings", type=int, default=24)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--processes", type=int, default=-1)
    parser.add_argument("--resume", action="store_true")
    options = parser.parse_args()
    if not options.resume:
        shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True, exist_ok=True)
    numbers = range(options.first, options.first + options.settings)
    paths = {number: FOLDER / f"{number}.json" for number in numbers}
    Parallel(options.processes, batch_size=1)(
        delayed(run_setting)(number, path) for number, path in paths.items() if not path.exists()
    )
    print_table([json.loads(path.read_text("utf-8")) for path in paths.values()])


if __name__ == "__main__":
    main()
