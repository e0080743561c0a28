"""Compute the targets and budgets of the network suite, and print them beside the stored ones.

Usage: python -m bench.suite_targets; needs Fashion-MNIST.

A target is the median loss over six seeds of one worker's averaged model after the scenario's
number of gradients. That worker has Nesterov momentum 0.9 or Adam, and the best rate of a grid with
the factor √2. A budget is the time in which `pure` computes six times as many, with seed 0.
"""

from __future__ import annotations

from typing import Any

import numpy as np

import asgrad as ag
from asgrad.experiments.standard_suite.definition import LATEST, NETWORKS, Definition, load_images

_RATES = 2.0 ** (np.arange(-22, -2) / 2)


def compute_target(entry: dict[str, Any]) -> tuple[float, float]:
    """Return the target of the scenario `entry`, and the rate that reaches it."""
    options = entry["problem"] | {"n_workers": 1, "split": "shared"}
    problem = getattr(ag.problems, options.pop("kind"))(load_images(), **options)
    recipe, finals = "pure+adam" if entry.get("adam") else "pure+nesterov", []
    for seed in range(6):
        trace = ag.simulate(recipe, "fixed:1", n_workers=1, steps=entry["gradients"], seed=seed)
        finals.append(ag.replay(trace, problem, _RATES, average=True, evaluations=2).loss[-1])
    medians = np.median(np.nan_to_num(finals, nan=np.inf), axis=0)
    return float(medians.min()), float(_RATES[medians.argmin()])


def compute_budget(entry: dict[str, Any]) -> int:
    """Return the budget of the scenario `entry`, in simulated seconds."""
    n_workers, steps = entry["problem"]["n_workers"], 6 * entry["gradients"]
    return round(
        ag.simulate("pure", entry["times"], n_workers=n_workers, steps=steps).step_times[-1]
    )


def main() -> None:
    """Run the command."""
    for name, entry in Definition.load(LATEST, NETWORKS).scenarios.items():
        target, rate = compute_target(entry)
        print(
            f"{name}: target {target:.7g} at the rate {rate:.3g}, budget {compute_budget(entry)} "
            f"(stored: {entry['target']} and {entry['budget']})"
        )


if __name__ == "__main__":
    main()
