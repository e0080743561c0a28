"""How good the stepsizes are that `ag.compare` tries by itself; the numbers of docs/comparing.md.

python -m bench.grids [--stepsizes theory]

In every case each method runs at the stepsizes that `compare` chooses, and at 25 from 2⁻¹² to 2¹²
over L. Said are how many the former were, and how far what they found ends above the best of the
25.
"""

from __future__ import annotations

import argparse
import itertools
from collections import Counter
from collections.abc import Iterator

import numpy as np

import asgrad as ag
from asgrad._runs.config import CompareConfig

TIMES = ("linear", "stragglers", "exponential", "log-normal:scale=1.0")
WIDE = 2.0 ** np.arange(-12, 13)  # over L
NEAR = 0.05  # above the best; what ends higher is counted


def problems(n_workers: int = 10) -> Iterator[ag.Problem]:
    """Yield classification, regression and quadratics, with equal and with different data."""
    digits, cancer = ag.problems.load("digits"), ag.problems.load("breast-cancer")
    for kind in ("shared", "label"):
        yield ag.problems.Softmax(digits, n_workers=n_workers, split=kind, batch=32)
        yield ag.problems.Logistic(cancer, n_workers=n_workers, split=kind, batch=8)
    for heterogeneity in (0.0, 1.0):
        spectrum = np.geomspace(0.01, 1.0, 30)
        yield ag.problems.Quadratic(
            spectrum, n_workers=n_workers, noise=0.1, heterogeneity=heterogeneity
        )


def ends(found: ag.Comparison) -> dict[str, tuple[float, int]]:
    """Return where each method ends, the start where that is lower, and how many were tried."""
    start = found.panels[0].start["gradient_norm"]
    count = Counter(cell.method for cell in found.cells)
    return {
        cell.method: (min(cell.gradient_norm, start), count[cell.method])
        for cell in found.cells
        if cell.chosen
    }


def main() -> None:
    """Print what all cases come to."""
    parser = argparse.ArgumentParser(prog="bench.grids")
    parser.add_argument("--stepsizes", choices=["theory"], help="as `asgrad compare` takes it")
    said = parser.parse_args()
    sizes, above = [], []
    methods = CompareConfig().methods
    for problem, times in itertools.product(problems(), TIMES):
        asked = {"until_time": 300.0, "seeds": 1, "evaluations": 60}
        found = ends(ag.compare(problem, times, methods, stepsizes=said.stepsizes, **asked))
        among = WIDE / problem.smoothness
        wide = ends(ag.compare(problem, times, methods, stepsizes=among, **asked))
        for method, (value, size) in found.items():
            sizes.append(size)
            above.append(max(np.log(value / wide[method][0]), 0.0))
    far, excess = np.mean(np.expm1(above) > NEAR), np.expm1(np.mean(above))
    print(f"{len(sizes)} cases, {np.mean(sizes):.1f} stepsizes in the mean; what they found ends")
    print(f"{excess:.1%} above the best of {WIDE.size} (geometric mean), {far:.0%} by more than 5%")


if __name__ == "__main__":
    main()
