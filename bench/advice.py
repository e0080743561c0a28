"""How good advice is: `ag.advise` against full comparisons; the numbers of docs/advice.md.

python -m bench.advice [--grid stated|drawn] [--cases 40] [--seed 1] [--out bench/results/advice]

For every case `ag.advise` says which method to take, and `ag.compare` runs all that it chooses
among and more, each at its best stepsize for the time to the target, for equal time and over 12
other seeds. A hit is an advised method that takes at most a tenth longer there than the fastest.
What is done is not computed again: interrupt it, and go on later.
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
SCOUT = 99  # the seed that says how long runs must be
STEPSIZES = 2.0 ** np.arange(-5, 3, 0.5)  # over L, and beyond while the best is at the edge
LOOKS = 90  # evaluations of a run
LENGTH = 3.0  # times what the fastest takes
ALSO = ("random", "pure+mishchenko")  # which `asgrad compare` takes, and advice does not
ALWAYS = ("sync", "pure", "shuffled", "ace")  # what one might take without asking
HIT = 1.1
TIMES = ("fixed", "linear", "sqrt", "stragglers", "log-normal:scale=1.0")
MORE_TIMES = (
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
    """Workers, data, noise, a problem and a target."""

    times: str
    n_workers: int
    problem: str
    same_data: bool
    batch: int
    """Rows of a gradient; the quadratic's noise has a variance of 1/batch in every coordinate."""
    share: float
    """The target in shares of the start's gradient norm."""

    def build(self) -> ag.Problem:
        """Return the problem."""
        if self.problem == "quadratic":
            return ag.problems.Quadratic(
                np.geomspace(0.01, 1.0, 30),
                n_workers=self.n_workers,
                noise=self.batch**-0.5,
                heterogeneity=0.0 if self.same_data else 1.0,
            )
        split = "shared" if self.same_data else "label"
        dealt: Any = {"n_workers": self.n_workers, "split": split, "batch": self.batch}
        data = load_breast_cancer()
        features = data.data[:300, :10]  # evaluations of all of it would take most of the time
        return ag.problems.Logistic(
            StandardScaler().fit_transform(features), data.target[:300], **dealt
        )


def stated() -> Iterator[Case]:
    """Yield all combinations of worker times, problem, data and noise."""
    sizes = itertools.cycle((4, 10, 20, 50, 10))
    problems = {"breast-cancer": 0.01, "quadratic": 0.1}
    for times, problem, same, batch in itertools.product(TIMES, problems, (True, False), (2, 32)):
        yield Case(times, next(sizes), problem, same, batch, problems[problem])


def drawn(seed: int) -> Iterator[Case]:
    """Yield cases at random, for ever, also such as no stated one is like."""
    rng = np.random.default_rng(seed)
    shares = {"breast-cancer": (0.005, 0.03), "quadratic": (0.05, 0.3)}
    while True:
        problem = str(rng.choice(list(shares)))
        least, most = np.log(shares[problem])
        yield Case(
            times=str(rng.choice(MORE_TIMES)),
            n_workers=int(rng.integers(4, 51)),
            problem=problem,
            same_data=bool(rng.integers(2)),
            batch=int(2 ** rng.integers(7)),
            share=round(float(np.exp(rng.uniform(least, most))), 3),
        )


def reference(case: Case) -> dict[str, float]:
    """Return the seconds to the target of every method, by a full comparison."""
    problem = case.build()
    target = case.share * initial_metrics(problem)["gradient_norm"]

    def times(until_time: float, seeds: Sequence[int]) -> dict[str, float]:
        found = ag.compare(
            problem, case.times, [*candidates(case.n_workers), *ALSO], until_time=until_time,
            stepsizes=STEPSIZES / problem.smoothness, max_grid_extensions=12, metric="time_to_target",
            target=target, evaluations=LOOKS, seeds=seeds, force=True,
        )  # fmt: skip
        return {line.method: line.times_to_target[0][0] for line in found.lines}

    until_time = 30.0
    while (soonest := min(times(until_time, [SCOUT]).values())) > until_time / 2:
        until_time *= 3.0
    until_time = LENGTH * (soonest + until_time / LOOKS)
    while min((took := times(until_time, SEEDS)).values()) > until_time / 2:  # the scout was lucky
        until_time *= 2.0
    return took


def advised(case: Case) -> dict[str, Any]:
    """Return what is advised, and all that it was chosen from."""
    problem = case.build()
    began = time.process_time()
    advice = ag.advise(case.times, problem, case.share * initial_metrics(problem)["gradient_norm"])
    return {
        "recipe": advice.best.recipe,
        "ranking": [asdict(choice) for choice in advice.ranking],
        "limit": advice.limit,
        "seconds": time.process_time() - began,
    }


def kept(folder: Path, case: Case, make: Callable[[Case], dict[str, Any]]) -> dict[str, Any]:
    """Return a case's numbers, computed where they are not there yet."""
    name = "-".join(str(part) for part in asdict(case).values())
    path = folder / make.__name__ / f"{name}.json"
    if not path.exists():
        found = json.dumps(make(case))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".writing").write_text(found)
        os.replace(path.with_suffix(".writing"), path)  # whole, or not there
    numbers: dict[str, Any] = json.loads(path.read_text())
    return numbers


def text_of(regret: float) -> str:
    """Return how many times as long one takes; runs last at least twice as long as the fastest."""
    return f"{regret:.2f}" if np.isfinite(regret) else "over 2"


def main() -> None:
    """Run the cases; print a row for each, and what they come to."""
    parser = argparse.ArgumentParser(prog="bench.advice")
    parser.add_argument("--grid", choices=("stated", "drawn"), default="stated")
    parser.add_argument("--cases", type=int, default=40)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--out", default="bench/results/advice")
    said = parser.parse_args()
    warnings.simplefilter("ignore", AsgradWarning)  # of workers with fewer rows than a batch
    cases = stated() if said.grid == "stated" else drawn(said.seed)
    print("| workers | data | advised | fastest | times as long |\n|---|---|---|---|---|")
    regrets: dict[str, list[float]] = {"advice": []}  # and of always taking one method
    for case in itertools.islice(cases, said.cases):
        recipe = kept(Path(said.out), case, advised)["recipe"]
        took = kept(Path(said.out), case, reference)
        fastest = min(took, key=took.__getitem__)
        regrets["advice"].append(took[recipe] / took[fastest])
        for always in ALWAYS:
            regrets.setdefault(f"always {always}", []).append(took[always] / took[fastest])
        data = f"{case.problem}, {'same' if case.same_data else 'different'}, batch {case.batch}"
        print(f"| {case.n_workers}, {case.times} | {data} | {recipe} | {fastest} "
              f"| {text_of(regrets['advice'][-1])} |", flush=True)  # fmt: skip
    print("\n| | hits | times as long as the fastest: median | nine of ten | worst |")
    print("|---|---|---|---|---|")
    for who, found in regrets.items():
        spread = " | ".join(text_of(np.quantile(found, q, method="higher")) for q in (0.5, 0.9, 1))
        print(f"| {who} | {np.mean(np.array(found) <= HIT):.0%} | {spread} |")


if __name__ == "__main__":
    main()
