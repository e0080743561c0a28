"""Quality of the automatic stepsize grid of `ag.compare`, reported in docs/reference/tuning.md.

python -m bench.grids [--stepsizes theory]

Each method runs on the automatic grid and on a reference grid of 25 stepsizes from 2⁻¹²/L to
2¹²/L. The output is the mean size of the automatic grid and the excess of its best final gradient
norm over that of the reference grid.
"""

from __future__ import annotations

import argparse
import itertools
from collections import Counter
from collections.abc import Iterator

import numpy as np

import asgrad as ag
from asgrad.experiments.comparison.config import CompareConfig

TIMES = ("linear", "stragglers", "exponential", "log-normal:scale=1.0")
REFERENCE_GRID = 2.0 ** np.arange(-12, 13)  # in units of 1/L
TOLERANCE = 0.05  # cases with a larger relative excess are counted


def make_problems(n_workers: int = 10) -> Iterator[ag.Problem]:
    """Yield softmax, logistic and quadratic problems with IID and non-IID data."""
    digits, cancer = ag.problems.load("digits"), ag.problems.load("breast-cancer")
    for split in ("shared", "label"):
        yield ag.problems.Softmax(digits, n_workers=n_workers, split=split, batch=32)
        yield ag.problems.Logistic(cancer, n_workers=n_workers, split=split, batch=8)
    for heterogeneity in (0.0, 1.0):
        spectrum = np.geomspace(0.01, 1.0, 30)
        yield ag.problems.Quadratic(
            spectrum, n_workers=n_workers, noise=0.1, heterogeneity=heterogeneity
        )


def get_best_results(comparison: ag.Comparison) -> dict[str, tuple[float, int]]:
    """Return each method's best final gradient norm (at most the initial one) and grid size."""
    start = comparison.scenarios[0].start["gradient_norm"]
    count = Counter(cell.method for cell in comparison.cells)
    return {
        cell.method: (min(cell.gradient_norm, start), count[cell.method])
        for cell in comparison.cells
        if cell.chosen
    }


def main() -> None:
    """Run all cases and print a summary."""
    parser = argparse.ArgumentParser(prog="bench.grids")
    parser.add_argument("--stepsizes", choices=["theory"], help="same as in `asgrad compare`")
    args = parser.parse_args()
    sizes, log_ratios = [], []
    methods = CompareConfig().methods
    for problem, times in itertools.product(make_problems(), TIMES):
        options = {"until_time": 300.0, "seeds": 1, "evaluations": 60}
        automatic = get_best_results(
            ag.compare(
                problem, times, methods, stepsizes=args.stepsizes, protocol="grid", **options
            )
        )
        grid = REFERENCE_GRID / problem.smoothness
        reference = get_best_results(
            ag.compare(problem, times, methods, stepsizes=grid, protocol="grid", **options)
        )
        for method, (value, size) in automatic.items():
            sizes.append(size)
            log_ratios.append(max(np.log(value / reference[method][0]), 0.0))
    miss_rate, excess = np.mean(np.expm1(log_ratios) > TOLERANCE), np.expm1(np.mean(log_ratios))
    print(f"cases: {len(sizes)}; mean grid size: {np.mean(sizes):.1f}")
    print(f"excess over the best of {REFERENCE_GRID.size} stepsizes (geometric mean): {excess:.1%}")
    print(f"cases with an excess above {TOLERANCE:.0%}: {miss_rate:.0%}")


if __name__ == "__main__":
    main()
