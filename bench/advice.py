"""Accuracy of `ag.advise` against full comparisons, as reported in docs/guide/choosing.md.

python -m bench.advice [--grid stated|drawn] [--cases 40] [--seed 1] [--out bench/results/advice]

In each case, `ag.advise` recommends a method. `ag.compare` then runs all candidates and two more
methods for the same simulated time on 12 other seeds, each with its stepsize tuned for time to
target. A recommendation is a hit if it is at most 10% slower than the fastest method.
Results are cached in ``--out``, so an interrupted run can be resumed.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.datasets import load_breast_cancer
from sklearn.preprocessing import StandardScaler

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.experiments.advice.candidates import candidates
from asgrad.experiments.advice.surrogate import initial_metrics

SEEDS = range(100, 112)
PILOT_SEED = 99  # for the pilot run that determines the run length
STEPSIZES = 2.0 ** np.arange(-5, 3, 0.5)  # in units of 1/L; extended if the best is at an edge
N_EVALUATIONS = 90  # per run
RUN_LENGTH = 3.0  # in multiples of the fastest method's time to target
EXTRA_METHODS = ("random", "pure+mishchenko")  # in `asgrad compare`, but not in `advise`
FIXED_CHOICES = ("sync", "pure", "shuffled", "ace")  # baselines that use one method in every case
MAX_HIT_SLOWDOWN = 1.1
TIMES = ("fixed", "linear", "sqrt", "stragglers", "log-normal:scale=1.0")
HELD_OUT_TIMES = (
    *TIMES,
    "exponential:scale=1.0",
    "exponential",
    "uniform",
    "half-normal:scale=sqrt",
    "pareto:scale=sqrt",
    "stragglers:share=0.3,slowdown=20.0",
    "linear+links:latency=0.5",
    "sqrt+outages:uptime=50,downtime=10",
    "fixed+phases",
)


@dataclass(frozen=True)
class Case:
    """A test case: worker times, problem, data split, noise level and target."""

    times: str
    n_workers: int
    problem: str
    iid: bool
    batch: int
    """Batch size. For the quadratic, the noise variance per coordinate is 1/batch."""
    relative_target: float
    """Target gradient norm, as a fraction of the initial gradient norm."""

    def build(self) -> ag.Problem:
        """Return the optimization problem of this case."""
        if self.problem == "quadratic":
            return ag.problems.Quadratic(
                np.geomspace(0.01, 1.0, 30),
                n_workers=self.n_workers,
                noise=self.batch**-0.5,
                heterogeneity=0.0 if self.iid else 1.0,
            )
        split = "shared" if self.iid else "label"
        options: Any = {"n_workers": self.n_workers, "split": split, "batch": self.batch}
        data = load_breast_cancer()
        features = data.data[:300, :10]  # with all the data, evaluation would dominate the run time
        return ag.problems.Logistic(
            StandardScaler().fit_transform(features), data.target[:300], **options
        )


def make_development_cases() -> Iterator[Case]:
    """Yield the development cases: all combinations of times, problem, split and batch size."""
    sizes = itertools.cycle((4, 10, 20, 50, 10))
    problems = {"breast-cancer": 0.01, "quadratic": 0.1}
    for times, problem, iid, batch in itertools.product(TIMES, problems, (True, False), (2, 32)):
        yield Case(times, next(sizes), problem, iid, batch, problems[problem])


def draw_held_out_cases(seed: int) -> Iterator[Case]:
    """Yield random held-out cases indefinitely, including links, outages and heavy tails."""
    rng = np.random.default_rng(seed)
    target_ranges = {"breast-cancer": (0.005, 0.03), "quadratic": (0.05, 0.3)}
    while True:
        problem = str(rng.choice(list(target_ranges)))
        low, high = np.log(target_ranges[problem])
        yield Case(
            times=str(rng.choice(HELD_OUT_TIMES)),
            n_workers=int(rng.integers(4, 51)),
            problem=problem,
            iid=bool(rng.integers(2)),
            batch=int(2 ** rng.integers(7)),
            relative_target=round(float(np.exp(rng.uniform(low, high))), 3),
        )


def run_comparison(case: Case) -> dict[str, float]:
    """Return each method's time to target in simulated seconds, from a full comparison."""
    problem = case.build()
    target = case.relative_target * initial_metrics(problem)["gradient_norm"]

    def times(until_time: float, seeds: Sequence[int]) -> dict[str, float]:
        comparison = ag.compare(
            problem, case.times, [*candidates(case.n_workers), *EXTRA_METHODS],
            until_time=until_time, stepsizes=STEPSIZES / problem.smoothness, max_grid_extensions=12,
            metric="time_to_target", target=target, evaluations=N_EVALUATIONS, seeds=seeds,
            protocol="grid", force=True,
        )  # fmt: skip
        return {line.method: line.times_to_target[0][0] for line in comparison.lines}

    until_time = 30.0
    while (fastest := min(times(until_time, [PILOT_SEED]).values())) > until_time / 2:
        until_time *= 3.0
    until_time = RUN_LENGTH * (fastest + until_time / N_EVALUATIONS)
    # The pilot seed may have been unusually fast.
    while min((seconds := times(until_time, SEEDS)).values()) > until_time / 2:
        until_time *= 2.0
    return seconds


def run_advisor(case: Case) -> dict[str, Any]:
    """Return the recommended recipe, the ranking, the limit and the CPU time of `ag.advise`."""
    problem = case.build()
    start = time.process_time()
    target = case.relative_target * initial_metrics(problem)["gradient_norm"]
    advice = ag.advise(case.times, problem, target)
    return {
        "recipe": advice.best.recipe,
        "ranking": [asdict(choice) for choice in advice.ranking],
        "limit": advice.limit,
        "seconds": time.process_time() - start,
    }


def load_or_compute(
    folder: Path, case: Case, compute: Callable[[Case], dict[str, Any]]
) -> dict[str, Any]:
    """Return ``compute(case)``, cached as JSON in `folder`."""
    name = "-".join(str(part) for part in asdict(case).values())
    path = folder / compute.__name__ / f"{name}.json"
    if not path.exists():
        text = json.dumps(compute(case))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".writing").write_text(text)
        os.replace(path.with_suffix(".writing"), path)  # atomic
    result: dict[str, Any] = json.loads(path.read_text())
    return result


def format_slowdown(slowdown: float) -> str:
    """Format a slowdown. Infinity means over 2: runs last at least twice the fastest time."""
    return f"{slowdown:.2f}" if np.isfinite(slowdown) else "over 2"


def main() -> None:
    """Print one row per case, then a summary per strategy."""
    parser = argparse.ArgumentParser(prog="bench.advice")
    parser.add_argument(
        "--grid", choices=("stated", "drawn"), default="stated",
        help="the fixed development cases (stated, the default) or random held-out cases (drawn)",
    )  # fmt: skip
    parser.add_argument("--cases", type=int, default=40, help="number of cases (default: 40)")
    parser.add_argument("--seed", type=int, default=1, help="seed of the random cases (default: 1)")
    parser.add_argument("--out", default="bench/results/advice", help="cache directory")
    args = parser.parse_args()
    warnings.simplefilter("ignore", AsgradWarning)  # some workers have fewer samples than a batch
    cases = make_development_cases() if args.grid == "stated" else draw_held_out_cases(args.seed)
    print("| workers | data | recommended | fastest | slowdown |\n|---|---|---|---|---|")
    slowdowns: dict[str, list[float]] = {"advice": []}  # by strategy
    for case in itertools.islice(cases, args.cases):
        recipe = load_or_compute(Path(args.out), case, run_advisor)["recipe"]
        seconds = load_or_compute(Path(args.out), case, run_comparison)
        fastest = min(seconds, key=seconds.__getitem__)
        slowdowns["advice"].append(seconds[recipe] / seconds[fastest])
        for method in FIXED_CHOICES:
            slowdowns.setdefault(f"always {method}", []).append(seconds[method] / seconds[fastest])
        data = f"{case.problem}, {'IID' if case.iid else 'non-IID'}, batch {case.batch}"
        print(f"| {case.n_workers}, {case.times} | {data} | {recipe} | {fastest} "
              f"| {format_slowdown(slowdowns['advice'][-1])} |", flush=True)  # fmt: skip
    print("\n| strategy | hits | median slowdown | 90th percentile | worst |")
    print("|---|---|---|---|---|")
    for strategy, values in slowdowns.items():
        quantiles = " | ".join(
            format_slowdown(np.quantile(values, q, method="higher")) for q in (0.5, 0.9, 1)
        )
        print(f"| {strategy} | {np.mean(np.array(values) <= MAX_HIT_SLOWDOWN):.0%} | {quantiles} |")


if __name__ == "__main__":
    main()
