"""Notes on data that make results misleading.

- A class with at least 80% of the samples.
- A network's target loss is above 95% of the entropy of the labels.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy import special

from asgrad._base.notes import with_advice
from asgrad.problems.datasets.dataset import Dataset

_MIN_MAJORITY = 0.8
_NEAR_GUESSING = 0.95


def note_data(problem: object, scored: Dataset | None) -> None:
    """Give `problem` the note on the `scored` classes."""
    if scored is not None:
        share = np.unique(scored.targets, return_counts=True)[1].max() / scored.targets.size
        if share >= _MIN_MAJORITY:
            vars(problem)["_majority_note"] = (
                f"Always predicting the largest class has an accuracy of about {share:.1%}."
            )


def note_guessing(
    problem: Any, labels: np.ndarray, sizes: np.ndarray, test: Dataset | None
) -> None:
    """Give a network the losses of the best constant prediction.

    `labels` begins with those of the shards, which have the `sizes`.
    """
    weighted = {"loss": (labels[: sizes.sum()], np.repeat(1 / sizes, sizes))}  # as f weights them
    if test:
        weighted["test_loss"] = test.targets, np.ones(test.targets.size)
    losses = vars(problem)["_guessing_losses"] = {}
    for metric, (values, weights) in weighted.items():
        shares = np.bincount(np.unique(values, return_inverse=True)[1], weights)
        losses[metric] = float(special.entr(shares / shares.sum()).sum())


def describe_guessing(problem: object, metric: str, target: float) -> str:
    """Return a note if guessing nearly reaches a network's `target` of `metric`, or else ""."""
    loss = vars(problem).get("_guessing_losses", {}).get(metric)
    if not (loss and target > _NEAR_GUESSING * loss):
        return ""
    return with_advice(
        f"Guessing from the class frequencies alone has a loss of {loss:.4g}, so the time to a "
        f"target of {target:.4g} says little about learning",
        "Use longer runs or a lower target, and check the scale of the features",
    )


def describe_majority(problem: object) -> str:
    """Return the note on the accuracy of a constant prediction if it is high, or else ""."""
    return str(vars(problem).get("_majority_note", ""))
