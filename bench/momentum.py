"""The quality and the cost of `tune_momentum`, and how often it changes the verdict.

Usage: python -m bench.momentum [--first 113] [--count 8] [--fresh]

Each number draws a problem, workers, a batch size and job times. Twelve consecutive numbers cover
three models on IID and non-IID data, and the linear ones with and without L2. The target is the
loss of `sync` without momentum after 100 steps, or in four of the twelve 1,000, at its best
stepsize. The budget is three times as long. Numbers below 113 are for development.

Four comparisons run on one thread: without momentum, with the server's only, with all forms, and
with one row per form and momentum. The best explicit row is chosen on the reported seeds, which
favors it. Finished settings are kept in bench/results/momentum-forms; delete that folder to measure
them again.

With --fresh, the script instead gives the forms for stale gradients to `m-sync` and `rennala`.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from typing import Any

import numpy as np

import asgrad as ag
from bench.processor import describe_processor

FOLDER = Path(__file__).parent / "results" / "momentum-forms"
ON_SERVER = "nesterov:momentum=0.7|0.9"
ON_WORKERS = "private-momentum:momentum=0.7|0.9,nesterov=true"
MODELS = [("Softmax", "digits"), ("Perceptron", "digits"), ("Logistic", "breast-cancer")]
TIMES = [
    "stragglers:share=0.25,slowdown=2",
    "stragglers:share=0.25,slowdown=5",
    "exponential:1",
    "gamma:scale=1,k=4",
]


def draw_setting(number: int) -> tuple[str, dict[str, Any]]:
    """Return the description of a setting, and its arguments of `compare`."""
    rng = np.random.default_rng(number)
    model, data = MODELS[number % 3]
    options = {
        "n_workers": int(rng.choice([4, 8, 16])),
        "batch": int(rng.choice([2, 8, 32])),
        "split": ("shared", "label")[number % 2],
    }
    if model != "Perceptron":
        options["regularization"] = (0.0, 0.001)[number // 2 % 2]
    times = str(rng.choice(TIMES))
    steps = 1000 if number % 12 < 4 else 100
    problem = getattr(ag.problems, model)(data, **options)
    trace = ag.simulate("sync", times, n_workers=problem.n_workers, steps=steps)
    losses = ag.replay(trace, problem, 2.0 ** np.arange(-6, 4), threads=1).loss
    return f"{model}, {options}, {times}, {steps} steps", {
        "problem": problem,
        "times": times,
        "target": float(np.nanmin(np.median(losses[-5:], axis=0))),
        "until_time": 3 * float(trace.step_times[-1]),
        "seed": number,
    }


def compare(methods: list[str], **options: Any) -> dict[str, Any]:
    """Return the CPU seconds, the verdict and the median times of one comparison."""
    start = time.process_time()
    result = ag.compare(methods=methods, metric="loss", seeds=12, threads=1, force=True, **options)
    (ranking,) = result.rankings
    return {
        "seconds": time.process_time() - start,
        "winner": ranking.winner,
        "unbeaten": ranking.unbeaten,
        "times": {name: outcome.median_time for name, outcome in ranking.outcomes.items()},
        "recipes": [settings.recipe for settings in result.tuning.settings],
    }


def measure(number: int) -> dict[str, Any]:
    """Return the four comparisons of a setting, from its file if there is one."""
    path = FOLDER / f"{number}.json"
    if not path.exists():
        name, options = draw_setting(number)
        stale = ["pure", ("ringmaster", "ace")[number % 2]]
        methods = ["sync", "rennala", *stale]
        delayed = f"delayed-nesterov:momentum=0.7|0.9,every={options['problem'].n_workers}"
        rows = [f"{method}+{ON_SERVER}" for method in methods]
        rows += [f"{method}+{form}" for method in stale for form in (ON_WORKERS, delayed)]
        warm_up = {"until_time": 10, "evaluations": 12, "stepsizes": [0.01, 0.1]}
        compare(methods, **options | warm_up, tune_momentum=True)
        results = {  # the kernels are compiled now
            "name": name,
            "plain": compare(methods, **options, tune_momentum=False),
            "server": compare(methods, **options, tune_momentum=True, momentum_forms="server"),
            "all": compare(methods, **options, tune_momentum=True),
            "rows": compare(rows, **options, tune_momentum=False),
        }
        FOLDER.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(results), "utf-8")
    return json.loads(path.read_text("utf-8"))


def print_fresh(number: int) -> None:
    """Print what worker momentum gives to two methods without stale gradients.

    Without a delay, `every` is 1, so that delayed momentum is the server's.
    """
    name, options = draw_setting(number)
    rows = [row for m in ("m-sync", "rennala") for row in (m, f"{m}+{ON_WORKERS}")]
    print(f"{number}: {name}")
    for row, seconds in sorted(compare(rows, **options, tune_momentum=True)["times"].items()):
        print(f"  {row}: {seconds:.1f} s")


def print_forms(numbers: range) -> None:
    """Print each setting, and a summary."""
    ratios = []
    costs: dict[str, list[float]] = {"plain": [], "server": []}
    for number in numbers:
        results = measure(number)
        print(f"{number}: {results['name']}")
        for key in ("plain", "server", "all"):
            print(f"  {key}: {results[key]['seconds']:.0f} CPU-s, {results[key]['unbeaten']}")
        tuned = results["all"]
        for key, values in costs.items():
            values.append(tuned["seconds"] / results[key]["seconds"])
        explicit = results["plain"]["times"] | results["rows"]["times"]
        for method, own in tuned["times"].items():
            best = min(seconds for row, seconds in explicit.items() if row.startswith(method))
            recipe = next(recipe for recipe in tuned["recipes"] if recipe.startswith(method))
            before = f"{explicit[method]:.0f} -> {results['server']['times'][method]:.0f}"
            print(f"  {recipe}: {before} -> {own:.0f} s, best row {best:.0f} s")
            if np.isfinite(min(own, best)):
                ratios.append(own / best)
    n_close = sum(ratio <= 1.25 for ratio in ratios)
    print(f"Within 1.25 of the best row: {n_close} of {len(ratios)} (worst: {max(ratios):.2f})")
    for key, values in costs.items():
        print(f"CPU time over {key}: {np.median(values):.2f} ({min(values):.2f}–{max(values):.2f})")


def main() -> None:
    """Measure the settings that the command line selects."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--first", type=int, default=113)
    parser.add_argument("--count", type=int, default=8)
    parser.add_argument("--fresh", action="store_true")
    arguments = parser.parse_args()
    print(describe_processor())
    numbers = range(arguments.first, arguments.first + arguments.count)
    if arguments.fresh:
        for number in numbers:
            print_fresh(number)
    else:
        print_forms(numbers)


if __name__ == "__main__":
    main()
