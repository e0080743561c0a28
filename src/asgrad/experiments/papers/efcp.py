"""The sparse preconditioners of EFCP (Modoranu et al., arXiv 2306.06098) against dense ones."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np

from asgrad.errors import check_fraction
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.harness.image_perceptron import make_perceptron
from asgrad.experiments.papers.harness.stepsize_search import TunedCase, TunedExperiment
from asgrad.experiments.papers.harness.tuned_training import simulate_and_evaluate
from asgrad.experiments.papers.harness.tuned_verdicts import FINAL_RULE, SystemOutcomes
from asgrad.experiments.papers.verdict import OURS, Verdict, check, judge, make_measurements
from asgrad.methods.recipes import parse_recipe

_GRID_SCALES = {"M-FAC": 2**-8, "GGT": 1.0, "SGD": 0.25}  # by the end of a system's label
_DIM = 6634  # of the perceptron on Fashion-MNIST
_AUTHORS_WINDOWS = {"M-FAC": 1024, "GGT": 100}


@dataclass(frozen=True)
class SparsePreconditioners(TunedExperiment):
    """Sparse M-FAC and sparse GGT versus their dense versions and SGD with momentum.

    Parameters
    ----------
    steps : int
        Number of steps per run, over which the stepsize decays linearly.
    window : int
        Number of gradients that a preconditioner stores.
    share : float
        Fraction of the coordinates that the sparse versions keep.
    damping : float
        Damping of M-FAC and of GGT.
    stepsizes, tuning_seeds, seeds, rows
        The initial grid, the numbers of seeds for tuning and for the results, and the number of
        training images.
    """

    steps: int = 1000
    window: int = 32
    share: float = 0.01
    damping: float = 1e-5

    name: ClassVar[str] = "efcp"
    reference: ClassVar[str] = "arXiv 2306.06098"
    based_on: ClassVar[str] = "abstract"
    note: ClassVar[str] = "based only on the abstract of the paper; the claims are ours"
    plotted: ClassVar[str] = "step"
    evaluations: ClassVar[int] = 25
    _setting: ClassVar[str] = (
        "One worker trains a perceptron on {data}, preconditioned with its last {window} dense or "
        "sparse gradients."
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        check_fraction("SparsePreconditioners", "share", self.share)

    @property
    def systems(self) -> dict[str, str]:
        """The recipe of each optimizer, by label.

        The variant without error feedback applies top-k on the worker, so the optimizer's residual
        stays 0.
        """
        mfac = f"s-mfac:window={self.window},damping={self.damping}"
        ggt = f"s-ggt:window={self.window},epsilon={self.damping}"
        return {
            "momentum SGD": "pure+heavy-ball",
            "dense M-FAC": f"pure+{mfac},share=1",
            "sparse M-FAC": f"pure+{mfac},share={self.share}",
            "no-feedback M-FAC": f"pure+top-k:share={self.share}+{mfac},share={self.share}",
            "dense GGT": f"pure+{ggt},share=1",
            "sparse GGT": f"pure+{ggt},share={self.share}",
        }

    def initial_grid(self, system: str) -> list[float]:
        """Return the first stepsizes for the optimizer `system`, scaled to its update size."""
        scale = _GRID_SCALES[system.split()[-1]]
        return [scale * stepsize for stepsize in super().initial_grid(system)]

    def train(self, case: TunedCase, data: str, marks: np.ndarray) -> Iterable[dict[str, Any]]:
        """Train with the optimizer of `case` on `data`; evaluate at the run's fractions `marks`."""
        problem = make_perceptron(
            data, self.rows, hidden=(32,), n_workers=1, batch=64, seed=case.seed
        )
        recipe = f"{self.systems[case.system]}+linear-decay:{self.steps}"
        return simulate_and_evaluate(problem, case, recipe, "fixed", marks, steps=self.steps)

    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Check the sparse optimizers in `outcomes` against dense ones, SGD, and no feedback."""
        matches, lower = outcomes.check_matches, outcomes.check_lower
        return [
            matches("sparse M-FAC matches dense M-FAC", "sparse M-FAC", "dense M-FAC"),
            matches("sparse GGT matches dense GGT", "sparse GGT", "dense GGT"),
            self._check_memory(),
            lower("error feedback is needed", "sparse M-FAC", "no-feedback M-FAC"),
            lower("sparse M-FAC ends lower than SGD", "sparse M-FAC", "momentum SGD"),
            lower("sparse GGT ends lower than SGD", "sparse GGT", "momentum SGD"),
            *(self._check_accuracy(outcomes, name) for name in _AUTHORS_WINDOWS),
        ]

    def _check_accuracy(self, outcomes: SystemOutcomes, name: str) -> Verdict:
        """Check the accuracy alone, because the abstract does not mention the training loss."""
        checks = outcomes.check_accuracies(f"sparse {name}", f"dense {name}", "no loss")
        return judge(f"sparse {name} keeps the accuracy", checks, FINAL_RULE, source=OURS)

    def _check_memory(self) -> Verdict:
        """Compare all state of a sparse optimizer with only the window of a dense one."""

        def get_share(name: str, window: int, dim: int) -> Estimate:
            recipe = replace(self, window=window).systems[f"sparse {name}"]
            return Estimate.exact(
                parse_recipe(self.name, recipe).optimizer.count_blocks(dim) / window
            )

        checks, context = [], []
        for name, window in _AUTHORS_WINDOWS.items():
            quantity = f"memory of {name}, sparse / dense"
            checks += check(quantity, get_share(name, self.window, _DIM), at_most=0.5)
            large = get_share(name, window, 10**7)
            context += make_measurements(
                f"the same with a window of {window} and 10⁷ parameters", large
            )
        rule = "the allocated state of the sparse optimizer, divided by a window of dense gradients"
        return judge(
            "sparsity saves most of the memory", checks, rule, source=OURS, context=context
        )
